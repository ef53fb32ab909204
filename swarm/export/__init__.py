"""Writing a model as a Hugging Face folder or a PEFT adapter, with its model card."""
