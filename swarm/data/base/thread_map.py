"""Overlaps calls that wait for the network."""

import threading
from collections.abc import Callable, Sequence

THREADS = 8


def thread_map[T, R](function: Callable[[T], R], items: Sequence[T], *, is_parallel: bool = True) -> list[R]:
    """Apply `function` to the items on several threads. After an error, it starts no further call, and raises the
    error.

    Python joins the threads of a `ThreadPoolExecutor` at exit, so a peer could not stop during an outage of the hub."""
    if not is_parallel:
        return [function(item) for item in items]
    results: dict[int, R] = {}
    errors: list[Exception] = []

    def work(first: int) -> None:
        try:
            for index in range(first, len(items), THREADS):
                if not errors:
                    results[index] = function(items[index])
        except Exception as error:
            errors.append(error)

    count = min(THREADS, len(items))
    threads = [threading.Thread(target=work, args=(first,), name="text-fetch", daemon=True) for first in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return [results[index] for index in range(len(items))]
