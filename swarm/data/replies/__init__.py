"""From generated tokens to thought, answer and tool calls."""
