import swarm

rows = [{"prompt": f"What comes after {n}?", "completion": f"After {n} comes {n + 1}."} for n in range(200)]
with (
    swarm.start("HuggingFaceTB/SmolLM2-135M-Instruct", rows, lora=True, epochs=2, share_text=True, home="me") as peer,
    swarm.join(peer.line, home="friend", progress=False),  # a friend would do this on their machine
):
    peer.wait()
model, tokenizer = peer.model(), peer.tokenizer()
inputs = tokenizer("What comes after 512?", return_tensors="pt")
print(tokenizer.decode(model.generate(**inputs, max_new_tokens=20)[0]))
