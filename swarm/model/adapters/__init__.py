"""The layers that LoRA inserts into a model (`swarm/model/lora.py`)."""
