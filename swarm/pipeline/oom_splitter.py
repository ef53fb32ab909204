"""Repeats a computation that ran out of memory: with half as many sequences at once, then in the next memory mode."""

from collections.abc import Callable

from swarm.host.hardware.device import is_out_of_memory, release_cached_memory


class OomSplitter:
    """Splits a microbatch when the device runs out of memory.

    `max_sequences`: at once, to begin with; None: all. `warn` receives messages for the user."""

    def __init__(self, *, max_sequences: int | None = None, warn: Callable[[str], None] = lambda text: None) -> None:
        self.max_sequences = max_sequences
        self.next_mode: Callable[[], str] = lambda: ""
        """Switches to a mode that takes less memory, and returns its description, or an empty string if there is
        none"""
        self.warn = warn

    def run[T](self, sequences: int, compute: Callable[[int], T]) -> T:
        """Call `compute(sequences at once)` until it fits; later calls begin with that number. Raises the device's
        error if one sequence does not fit in the last mode."""
        while True:
            at_once = min(sequences, self.max_sequences or sequences)
            try:
                return compute(at_once)
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                failure = error.with_traceback(None)  # the traceback keeps the tensors of this attempt in memory
            release_cached_memory()
            if at_once > 1:
                self.max_sequences = at_once // 2
                change = f"{self.max_sequences} of a microbatch's sequences at once"
            elif not (change := self.next_mode()):
                raise failure
            self.warn(f"out of memory: continuing with {change}")


def sequence_slices(sequences: int, at_once: int) -> list[slice]:
    return [slice(first, min(first + at_once, sequences)) for first in range(0, sequences, at_once)]
