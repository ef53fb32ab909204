"""The layers that LoRA puts into a model (`swarm/model/lora.py`)."""
