"""`swarm start new`: a model and a tokenizer that suit a corpus and a duration."""
