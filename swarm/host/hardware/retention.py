"""How many old states, contributions and results a peer keeps, and how many rounds it takes part in at the same time.

- The previous version of a fragment: to roll back when a better commit of the same version arrives.
- Own contributions: to reconcile the two sides of a network partition when it heals.
- Results of rounds: for members that have just missed them. Peers that catch up are served from disk.

No round needs any of these. A peer with little memory keeps less, and downloads a state where another peer would roll
back. In every case each token is in exactly one commit, or still in the drift.

A plan starts from the least retention with which its mode fits, which may have the global state in files
(averaging/state/state_source.py). The memory that is left is one budget, which buys `additions` in their order.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

MAX_OWN_CONTRIBUTIONS = 256
FEWEST_FILE_ROUND_BYTES = 10_000_000
"""If the results of all fragments are smaller, files would save little memory, and frequent rounds would wear a disk"""
MINOR_GAIN_BYTES = 1_000_000_000
"""The most that a peer spends on a longer history and on more than two rounds at once. They help small fragments, whose
rounds are frequent and wait for messages rather than for the line or the CPU. Larger forward passes get as much"""
ROUND_BUFFER_BYTES = 200_000_000
"""With the state in files, the encoded parts of a round stay in memory up to this size"""


@dataclass(frozen=True)
class Retention:
    keeps_previous: bool = True
    """Whether to keep the previous version of each fragment"""
    own_contribution_values: int = 32 * 1024 * 1024
    """The limit on the total number of values in a fragment's stored own contributions"""
    min_own_contributions: int = 4
    """The minimum number of own contributions that are kept, even beyond that limit"""
    results_bytes: int = 512 * 1024 * 1024
    """The limit on the stored results of recent rounds, over all fragments"""
    max_rounds: int = 8
    """The limit on concurrent rounds, of different fragments"""
    in_files: bool = False
    """Whether the global state is in files. That does not apply to `sync` runs, where it changes with every step"""
    kept_bytes_per_value: float = 0.0
    """With `in_files`, the memory for own contributions and a reducer's error feedback. The rest goes to files"""
    cached_share: float = 0.0
    """With `in_files`, the share of the state that stays in memory so that reads repeat fewer outer steps"""
    has_shift_buffers: bool = False
    """With `in_files`, whether a worker computes how a commit moves the working weights, as it does in memory"""

    @property
    def is_frugal(self) -> bool:
        """Whether memory is so short that freed blocks return to the system, which costs some speed."""
        return self.in_files or not self.keeps_previous

    def in_memory(self) -> Retention:
        return replace(self, in_files=False)

    @property
    def replays(self) -> int:
        """How often a round repeats the outer steps since the checkpoint: to contribute, to hash the new state, and
        without shift buffers to move the working weights. A cache saves one of these, and a full one all."""
        if not self.in_files or self.cached_share >= 1:
            return 0
        return 3 - self.has_shift_buffers - bool(self.cached_share)

    def shift_bytes(self, values: int, largest: int, num_fragments: int) -> int:
        """The memory for the shifts that wait for the training thread (averaging/state/drift.py). In files that is the
        largest fragment and an average one, since about two rounds end during a step of a large model."""
        if not self.in_files:
            return 4 * values
        return 4 * min(values, largest + values // num_fragments) if self.has_shift_buffers else 0

    def max_own_contributions(self, numel: int) -> int:
        """Contributions to keep of a fragment with `numel` values."""
        return min(
            MAX_OWN_CONTRIBUTIONS, max(self.min_own_contributions, self.own_contribution_values // max(1, numel))
        )


FULL_RETENTION = Retention()
MINIMAL_RETENTION = Retention(
    keeps_previous=False,
    own_contribution_values=1024 * 1024,
    min_own_contributions=1,
    results_bytes=16 * 1024 * 1024,
    max_rounds=1,
)
FILE_RETENTION = replace(MINIMAL_RETENTION, in_files=True)
BUFFERED_FILE_RETENTION = replace(
    FILE_RETENTION, keeps_previous=True, kept_bytes_per_value=0.75, has_shift_buffers=True
)
LEAST_RETENTIONS = (MINIMAL_RETENTION, BUFFERED_FILE_RETENTION, FILE_RETENTION)
"""These retentions are ordered from the best to the smallest. Each is worth smaller forward passes, since the next one
slows rounds or training"""


class Addition(NamedTuple):
    changes: dict[str, Any]
    """The fields of a `Retention` that change"""
    is_minor: bool = False


def additions(least: Retention, *, largest_share: float, num_fragments: int) -> Iterator[Addition]:
    """What more memory buys, with the largest gain for a byte first. The largest of the held fragments has
    `largest_share` of their values."""
    if not least.in_files:
        yield Addition({"keeps_previous": True})
        yield Addition({"max_rounds": 2})
        yield Addition({"own_contribution_values": 4 * 1024 * 1024, "results_bytes": 128 * 1024 * 1024})
        history = "own_contribution_values", "min_own_contributions", "results_bytes"
        yield Addition({name: getattr(FULL_RETENTION, name) for name in history}, is_minor=True)
        yield Addition({"max_rounds": 4}, is_minor=True)
        yield Addition({"max_rounds": FULL_RETENTION.max_rounds}, is_minor=True)
        return
    if not least.kept_bytes_per_value:
        # enough with many peers, or with fewer than 4 bits
        yield Addition({"keeps_previous": True, "kept_bytes_per_value": 0.5})
        yield Addition({"has_shift_buffers": True})
    # A cache helps once it holds the fragment in a round, and better the next one too. More is of no use until it holds
    # all of them, where a version stays until the next one replaces it.
    for share in 1 / num_fragments, largest_share, 2 * largest_share:
        yield Addition({"cached_share": min(1.5, 1.05 * share)})
    yield Addition({"cached_share": 1.5})
