"""What some model families need beyond a stack of attention blocks, and the trial step that checks a model."""
