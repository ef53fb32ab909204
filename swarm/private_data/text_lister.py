"""The owner's part in a run that balances its members' texts: it lists them, and signs the run's length for them."""

import contextlib
from collections.abc import Collection, Mapping, Sequence

from swarm.averaging.run_view import RunView
from swarm.averaging.state.control import NO_CHANGES, RunText, sign_amendment
from swarm.checkpoint.amendment_file import amendment_lock, load_amendment, next_amendment, save_amendment
from swarm.config.texts import tokens_per_epoch
from swarm.errors import HomeError
from swarm.home.run_store import RunStore
from swarm.network.access.membership import Membership
from swarm.network.wire.records import Status
from swarm.private_data.listing import list_texts
from swarm.private_data.plan import TextPlan, default_limit, replan
from swarm.private_data.states import TextState, TextView


class TextLister:
    """Keeps the owner's list of the members' texts current. It runs on the network's event loop."""

    def __init__(self, view: RunView, store: RunStore, membership: Membership) -> None:
        self._view = view
        self._context = view.context
        self._run = view.context.run
        self._owner = view.context.keypair.peer_id
        self._store = store
        self._membership = membership
        self._owner_tokens = 0

    def update(
        self, statuses: Mapping[str, Status], views: Sequence[TextView] = (), overdue: Collection[str] = ()
    ) -> None:
        """Sign an amendment if the list has changed. `statuses` includes the owner's. Unreadable texts and those
        whose keys are `overdue` are suspended until a peer reads them again."""
        newest = self._context.amendments.newest
        listed = newest.texts if newest is not None else []
        total = self._view.total_tokens()
        if self._run.share_text and not listed:
            listed = [RunText(holder="", name="", tokens=tokens_per_epoch(self._run, total), num_bytes=0)]
        texts = _with_suspensions(self._declared(listed, statuses), views, overdue)
        if texts == listed or not any(text.counted_tokens for text in texts):
            return
        if self._needs_plan(listed, texts):
            texts, total = replan(self._run, TextPlan(listed, total), texts, tokens=self._view.estimated_tokens())
        self._sign(texts, total)

    def _declared(self, listed: list[RunText], statuses: Mapping[str, Status]) -> list[RunText]:
        owns = {peer_id: status.pace.own for peer_id, status in statuses.items() if status.pace and status.pace.own}
        if self._owner in owns:
            self._owner_tokens = owns[self._owner].tokens
        limit = default_limit(self._run, self._owner_tokens)
        return list_texts(listed, statuses, limit=limit, is_removed=self._membership.is_removed)

    def _needs_plan(self, listed: list[RunText], texts: list[RunText]) -> bool:
        """The run's first length was chosen for the owner's text."""
        if listed:
            return _amounts(texts) != _amounts(listed)
        return any(text.holder != self._owner for text in [*listed, *texts])

    def _sign(self, texts: list[RunText], total: int) -> None:
        keypair = self._context.keypair
        before = self._context.amendments.newest
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # the disk has no room for the lock, so `swarm run` cannot write either
                stack.enter_context(amendment_lock(self._store))
            stored = load_amendment(self._store)
            if stored is not None and self._context.amendments.take(stored):
                return  # `swarm run` was faster
            if before is None and total == self._view.total_tokens():  # no round needs to contain this one
                amendment = sign_amendment(keypair, self._run, NO_CHANGES, [], texts)
            else:
                amendment = next_amendment(keypair, self._run, before, total_tokens=total, texts=texts)
            self._view.amendment_exchange.take(amendment)
            with contextlib.suppress(HomeError):  # the amendment keeper tries again, and reports a full disk
                save_amendment(self._store, amendment)


def _amounts(texts: Sequence[RunText]) -> dict[str, tuple[int, float]]:
    return {text.key: (text.counted_tokens, text.share) for text in texts}


def _with_suspensions(texts: list[RunText], views: Sequence[TextView], overdue: Collection[str]) -> list[RunText]:
    states = {view.text.key: view.state for view in views}
    changed = []
    for text in texts:
        state = states.get(text.key)
        stays_suspended = text.is_suspended and state is not TextState.READ
        is_suspended = stays_suspended or state is TextState.UNREADABLE or text.key in overdue
        changed.append(text.model_copy(update={"is_suspended": is_suspended}))
    return changed if any(text.counted_tokens for text in changed) else texts
