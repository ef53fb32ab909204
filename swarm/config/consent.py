"""The errors for what a peer does only if its user agrees."""

from swarm.errors import ConfigError

ROWS_DELETED = "rows of the shared text have been deleted or changed in your files"
CHOICES = (
    "To start again on the present text, repeat the start command with --new-data, or change the name in your own run "
    "file. To go on sharing and training on the original text, start with --keep-text"
)


class NeedsConsent(ConfigError):
    """The peer needs its user's consent. On a terminal, a yes to `question` sets the switch `option` of `PeerConfig`,
    and the peer starts again."""

    def __init__(self, what: str, *, why: str, do: str, option: str, question: str) -> None:
        super().__init__(what, why=why, do=do)
        self.option = option
        self.question = question


class TextWithheld(ConfigError):
    """A run does not start, since it would send rows that its owner has deleted."""

    def __init__(self, run_id: str) -> None:
        why = "the run has its own copy of them, which it would train on and send to everyone who joins"
        super().__init__(ROWS_DELETED, why=why, do=CHOICES)
        self.run_id = run_id
