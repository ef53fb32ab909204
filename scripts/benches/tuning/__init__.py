"""Complete fine-tunes as users run them: quality, and speed-up with friends."""
