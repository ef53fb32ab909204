"""Reaches the features of a participant, and starts a rendezvous peer with them."""

from swarm.groups.board import Board
from swarm.mailbox.callback import MailboxCallback
from swarm.mailbox.server import MailboxServer
from swarm.peer.callbacks import PeerCallback
from swarm.peer.join.model_sharing import tensors_by_fragment
from swarm.private_data.callback import PrivateDataCallback
from swarm.shared_data.callback import SharedDataCallback


class OnStep(PeerCallback):
    def __init__(self, function):
        self._function = function

    def on_step(self, loss, tokens):
        self._function(loss, tokens)


def tensors_of(held):
    """Return a function like `Participant.tensors` for this part of a model."""
    tensors = tensors_by_fragment(held)
    return lambda fragment: tensors.get(fragment, {})


def callback_of(participant, kind):
    [callback] = [one for one in participant.callbacks if isinstance(one, kind)]
    return callback


def balance_of(participant):
    return callback_of(participant, PrivateDataCallback).balance


def shared_text_of(participant):
    return callback_of(participant, SharedDataCallback).text


def deposit_work(participant):
    return participant.entry.remote.deposit(participant.run, is_complete=participant.is_complete())


def reason_to_rejoin(participant):
    return callback_of(participant, MailboxCallback).pause_reason(participant)


async def start_rendezvous(network, *, mailbox=None, mailbox_owners=(), **where):
    """Start a rendezvous peer with a board, and with the boxes of the store `mailbox` if there is one."""
    await network.start_as_rendezvous(**where)
    if mailbox is not None:
        MailboxServer(network.endpoint, mailbox, owners=mailbox_owners)
    await Board().start(network)
    await network.accept_links()
