"""Prints chats.jsonl, the 200 short chats that docs/other-jobs.md trains on."""

import json

for n in range(200):
    question, answer = f"What comes after {n}?", f"After {n} comes {n + 1}."
    print(json.dumps({"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}))
