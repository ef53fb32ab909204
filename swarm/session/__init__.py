"""The peer's process: options, signals, pauses, restarts, and the control socket. Nothing here needs torch."""
