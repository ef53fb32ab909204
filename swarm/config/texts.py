"""What a run's settings imply for the texts of its members."""

import math

from swarm.config.run import RunConfig

DEFAULT_EPOCHS = 3.0
"""The default is that of TRL. More than four epochs bring little gain (https://arxiv.org/abs/2305.16264)"""


def balances_texts(run: RunConfig) -> bool:
    """Whether the run lists its members' texts. An open run does not, since nobody can verify a stranger's size."""
    reads_files = run.loop is None and all(
        source.files and not source.commit for source in run.named_sources().values()
    )
    return run.is_private and run.averaging.pace.follows_peers and reads_files


def tokens_per_epoch(run: RunConfig, run_tokens: float) -> int:
    """The size of a text on which the run spends `run_tokens`."""
    return math.ceil(run_tokens / (run.train.epochs or DEFAULT_EPOCHS))
