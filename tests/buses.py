"""A bus for tests that look only at the texts of warnings."""

from swarm.events import Bus


def warning_bus(on_text):
    return Bus(lambda warning: on_text(warning.text))
