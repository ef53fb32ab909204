"""GPT-JT's recipe with small pretrained models."""
