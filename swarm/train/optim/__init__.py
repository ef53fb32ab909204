"""The inner optimizers, which take the local steps."""
