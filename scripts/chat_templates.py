#!/usr/bin/env python3
"""Compares the tokens and targets that swarm trains on with those of `apply_chat_template`, for a folder of templates.

    pip install --no-deps --target /tmp/trl trl
    scripts/chat_templates.py /tmp/trl/trl/chat_templates [NAME ...]

Each NAME.jinja gets a byte-level tokenizer with the template's own markers as special tokens, and six chats.

    =   tokens and prompts are those of apply_chat_template
    r   repaired: the template itself loses a part, has no stop token, refuses the chat, or continues another prompt;
        or it always adds a header, or <think> tags were put into the template's own form
    !   wrong: something is not learned or not given, or the tokens differ without such a reason

Where NAME_training.jinja marks the assistant's turns, as TRL's do, the targets of a question and its answer are
compared with the mask that TRL's assistant_only_loss uses. The exit code is 1 if anything is wrong.

docs/reference/input-formats.md lists the common repairs. These are the others:

    the template                                      what is trained
    has a field for reasoning                         <think> tags in the content are moved there
    always adds the next header                       the answer without it
    takes arguments as text, content as parts,        the chat in that form
      one call per turn, or only certain call ids
    has a token that spans the end of the prompt      prompt and answer are tokenized separately
    rewrites earlier turns, in a chat of over 32      each answer after 2 to 33 earlier turns

The targets differ from TRL's on purpose for DeepSeek-R1 and Nemotron (TRL omits the opening <think>), for GLM (TRL
learns the next turn's marker as the stop token), and for OLMo 3 (TRL learns the token between turns, not the last one).
"""

import argparse
import re
import sys
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.template_traits import TemplateTraits, with_fixed_date

MARKER = re.compile(r"<[|\uff5c][^<>\s'\"]+>|<[a-z_]+\|>|</?(?:think|assistant|(?:start|end)_of_\w+)>|\[/?[A-Z_]{4,}\]")
PARAMETERS = {"type": "object", "properties": {"thing": {"type": "string", "description": "d"}}, "required": ["thing"]}
TOOLS = [{"type": "function", "function": {"name": "find", "description": "given-tool", "parameters": PARAMETERS}}]
CALL = {"id": "abcdefghi", "type": "function", "function": {"name": "find", "arguments": {"thing": "learnt-call"}}}


def say(role, content, **more):
    return {"role": role, "content": content, **more}


ASKED, SAID = say("user", "given-1"), say("assistant", "learnt-1")
RESULT = say("tool", "given-result", tool_call_id=CALL["id"], name="find")
CHATS = {
    "plain": {"messages": [ASKED, SAID]},
    "system": {"messages": [say("system", "given-system"), ASKED, SAID]},
    "turns": {"messages": [ASKED, SAID, say("user", "given-2"), say("assistant", "learnt-2")]},
    "reasoning": {"messages": [ASKED, {**SAID, "reasoning_content": "learnt-reasoning"}]},
    "tags": {"messages": [ASKED, say("assistant", "<think>\nlearnt-reasoning\n</think>\n\nlearnt-1")]},
    "tools": {"messages": [ASKED, say("assistant", "", tool_calls=[CALL]), RESULT, SAID], "tools": TOOLS},
}


def make_tokenizer(template):
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    core.add_special_tokens(["<s>", "</s>", *sorted(set(MARKER.findall(template)))])
    return PreTrainedTokenizerFast(tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=template)


def apply(tokenizer, messages, tools=None, **options):
    """Empty where the template refuses the chat."""
    source = with_fixed_date(options.pop("chat_template", tokenizer.chat_template))
    try:
        return tokenizer.apply_chat_template(messages, tools=tools, chat_template=source, **options)
    except Exception:  # templates raise whatever their expressions do
        return {}


def compare(tokenizer, chat):
    """ "=", "r" or "!"."""
    template, messages, tools = ChatTemplate(tokenizer), chat["messages"], chat.get("tools")
    ours = [
        (ids[:first], ids[:last])
        for text in template.write(chat)
        for ids, answers in [template.tokens.encode_answers(*text)]
        for first, last in answers
    ]
    given = tokenizer.decode(ours[-1][0])
    learned = [tokenizer.decode(whole[len(prompt) :]) for prompt, whole in ours]
    words = set(re.findall(r"(?:given|learnt)-\w+", str(chat)))
    if any(word not in (given if word.startswith("given") else "".join(learned)) for word in words):
        return "!"
    if any("given-" in answer or not re.search(rf"(</s>|{MARKER.pattern})\s*\Z", answer) for answer in learned):
        return "!"
    theirs = [
        tuple(
            apply(tokenizer, messages[:end], tools, add_generation_prompt=end == at).get("input_ids", [])
            for end in (at, at + 1)
        )
        for at, message in enumerate(messages)
        if message["role"] == "assistant"
    ]
    if ours == theirs:
        return "="
    texts = [(tokenizer.decode(prompt), tokenizer.decode(whole)) for prompt, whole in theirs]
    has_reason = (
        any(word not in texts[-1][1] for word in words)
        or any(not whole.startswith(prompt) or "{'" in whole for prompt, whole in texts)
        or any(answer.endswith("</s>") for answer in learned)
        or apply(tokenizer, [ASKED], add_generation_prompt=True) == apply(tokenizer, [ASKED])
        or (chat is CHATS["tags"] and template.write(chat) == template.write(CHATS["reasoning"]))
        or any(whole.count("</think>") != whole.count("<think>") or whole.count("</think>") > 1 for _, whole in texts)
    )
    return "r" if has_reason else "!"


def compare_with_trl(tokenizer, training_template):
    """How the targets of a plain chat relate to those of the mask."""
    chat, template = CHATS["plain"], ChatTemplate(tokenizer)
    ids, ((first, last),) = template.tokens.encode_answers(*template.write(chat)[0])
    messages = chat["messages"]
    if TemplateTraits(tokenizer).needs_parts:
        messages = [say(message["role"], [{"type": "text", "text": message["content"]}]) for message in messages]
    found = apply(tokenizer, messages, chat_template=training_template, return_assistant_tokens_mask=True)
    masked = [token for token, is_target in zip(found["input_ids"], found["assistant_masks"], strict=True) if is_target]
    if (ids, ids[first:last]) == (found["input_ids"], masked):
        return "equal"
    ours, theirs = tokenizer.decode(ids[first:last]), tokenizer.decode(masked)
    return "equal but for white space" if ours.strip() == theirs.strip() else f"differs: {ours!r}, TRL {theirs!r}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("names", nargs="*", help="default: all")
    options = parser.parse_args()
    names = options.names or sorted(p.stem for p in options.folder.glob("*.jinja") if not p.stem.endswith("_training"))
    marks, with_trl = Counter(), Counter()
    print(f"{'':<26}{' '.join(CHATS)}  TRL")
    for name in names:
        tokenizer = make_tokenizer((options.folder / f"{name}.jinja").read_text(encoding="utf-8"))
        row = {kind: compare(tokenizer, chat) for kind, chat in CHATS.items()}
        training = options.folder / f"{name}_training.jinja"
        trl = compare_with_trl(tokenizer, training.read_text(encoding="utf-8")) if training.exists() else ""
        marks.update(row.values())
        with_trl.update([trl.partition(":")[0]] if trl else [])
        print(f"{name:<26}{' '.join(mark.center(len(kind)) for kind, mark in row.items())}  {trl}".rstrip())
    print(f"\n{len(names)} templates: {dict(marks)}; TRL: {dict(with_trl)}")
    return 1 if marks["!"] else 0


if __name__ == "__main__":
    sys.exit(main())
