"""What a peer does for the mailbox of its run."""

from swarm.peer.participant_views import StateHolder


def reason_to_rejoin(peer: StateHolder) -> str:
    """Why the peer has to pause and join again; empty if it need not. States are collected only while a peer joins."""
    mailbox, averager = peer.entry.mailbox, peer.averager
    others = [status for status in peer.network.directory.alive().values() if not status.is_returning]
    if mailbox is None or averager is None or any(status.held() for status in others):
        return ""
    if states := averager.states():
        rollback, tokens = states[0].control.changes.rollback_number, [state.tokens for state in states]
    else:  # an owner that trains nothing
        rollback, tokens = averager.changes().rollback_number, [spare.tip.tokens for spare in peer.status().spares]
    is_behind = len(tokens) == peer.run.fragments and mailbox.is_ahead_of(rollback, sum(tokens) // len(tokens))
    return "to get a newer model from the mailbox" if is_behind else ""


def deposit_work(peer: StateHolder) -> bool:
    """Upload the last checkpoint, unless a peer that stays will do so. Returns whether the mailbox has it."""
    mailbox = peer.entry.mailbox
    if mailbox is None or not peer.network.daemon_alive():
        return False
    is_continued = not peer.is_complete() and any(
        peer_id in mailbox.online_members and not status.leaving and len(status.held()) == peer.run.fragments
        for peer_id, status in peer.network.directory.alive().items()
    )
    is_deposited = not is_continued and peer.network.run(mailbox.flush(peer.run))
    while peer.network.run(mailbox.deposit_base(peer.run)):
        pass
    return is_deposited
