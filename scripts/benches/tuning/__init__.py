"""Complete fine-tunes as users run them: time to a first model, quality, and speed-up with friends."""
