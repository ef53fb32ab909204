"""The list of a run's callbacks. It is the only place where the core meets its features.

To add a feature, give it a folder with a subclass of `PeerCallback`, and a line in this list.
"""

from swarm.peer.callbacks import PeerCallback
lazy from swarm.evaluation.callback import EvaluationCallback
lazy from swarm.groups.callback import GroupsCallback
lazy from swarm.mailbox.callback import MailboxCallback
lazy from swarm.private_data.callback import PrivateDataCallback
lazy from swarm.shared_data.callback import SharedDataCallback


def run_callbacks() -> list[PeerCallback]:
    """Create the callbacks of one peer, in the order in which each hook calls them."""
    return [
        MailboxCallback(),
        GroupsCallback(),
        SharedDataCallback(),
        EvaluationCallback(),
        PrivateDataCallback(),  # It comes last, because its `on_join` can wait a minute for the run's owner.
    ]
