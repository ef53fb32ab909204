"""Rebuilds a fragment from its neighbors when no peer has its state or a copy of it, and the swarm does not wait for
its last holder (last_holders.py).

Each of its blocks is interpolated between the nearest blocks before and after it that some peer has; a single block
becomes their mean (after CheckFree, 2025, https://arxiv.org/abs/2506.15461). At the ends of the model there is only one
neighbor, which is copied. Tensors outside of blocks (embedding, final norm, LM head) have no neighbor and start
again. In a run that began with trained weights, the fragment starts again from those, since they are nearer than any
neighbor. The same holds for an adapter: its two matrices mean something only together, and at their start the fragment
is its base.

The new history begins with half of the tokens of the neighbor that has fewer. So the learning rate goes back too, and
if a peer with the old state returns soon, that state has more tokens and wins. Peers that rebuild a fragment at the
same moment do it from the same tips, because nothing is trained while a fragment is missing. If their results differ
all the same, the state with more tokens wins, then the one with the lower digest (follow.py).
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence

import torch

from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.catch_up.tips import attested_tokens
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.spares.initial_model import InitialModel
from swarm.averaging.spares.last_holders import LastHolders
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.events import Activity, Warning
from swarm.model.specs import FragmentSpec

LOST_AFTER_S = 20.0
"""A fragment is given up this long after its holder has gone, since that peer may only be restarting"""
LOST_CHECK_S = 1.0

log = logging.getLogger(__name__)


class Rebuilder:
    """Rebuilds fragments that this peer is about to hold and that no peer has.

    `fragments` and `layouts` describe the whole run."""

    def __init__(
        self,
        context: RoundContext,
        synchronizer: Synchronizer,
        fragments: Sequence[FragmentSpec],
        layouts: Mapping[int, FragmentLayout],
        holders: LastHolders,
        holdings: Holdings,
        initial_model: InitialModel,
    ) -> None:
        self._context = context
        self._synchronizer = synchronizer
        self._fragments = fragments
        self._layouts = layouts
        self._holdings = holdings
        self._initial_model = initial_model
        self._holders = holders
        self.is_waiting = False
        """Whether `rebuild` waits for a holder"""

    def is_lost(self, applier: CommitApplier) -> bool:
        """Whether the other fragments have been trained, while neither this peer nor any other has a trained state of
        this one."""
        index = applier.fragment
        is_held = any(status.tip(index) for status in self._context.directory.alive().values())
        is_copied = any(tip.tokens for tip in self._synchronizer.sources.tips(index).values())
        if applier.ledger.state.tokens or is_held or is_copied:
            return False
        others = [tokens for other, tokens in self._others_tokens().items() if other != index]
        if not others and index in self._holders.known:  # this peer is the only one that is left
            return any(state.tokens for state in self._holdings.states())
        return min(others, default=0) > 0

    async def rebuild(self, applier: CommitApplier) -> bool:
        """Wait for a peer with the state of a lost fragment to come back, and rebuild it if that is allowed. False: it
        is not lost. Raises StateError if its neighbors cannot be downloaded."""
        loop = asyncio.get_running_loop()
        index = applier.fragment
        deadline = self._holders.vacant_since.get(index, loop.time()) + LOST_AFTER_S
        self.is_waiting = True
        try:
            await self._wait_for_holder(index)
            while self.is_lost(applier) and not self._was_untrained(index) and loop.time() < deadline:
                await asyncio.sleep(LOST_CHECK_S)
                await self._wait_for_holder(index)
        finally:
            self.is_waiting = False
        if not self.is_lost(applier):
            return False
        model = self._context.run.model
        uses_start = applier.start_is_valid and (model.source is not None or model.lora is not None)
        if not applier.start_is_valid and self._synchronizer.sources.tips(index):  # as for a model from a folder
            uses_start = await self._synchronizer.sync_fragment(applier)
        start = applier.ledger.state
        if uses_start:
            tokens = min(self._tokens().values()) // 2
            state = GlobalState(index, 0, tokens, start.weights, start.buffers)
            how = "STARTS AGAIN FROM THE RUN'S OWN WEIGHTS"
        else:
            state = await self._from_neighbors(index, start)
            how = "IS REBUILT FROM ITS NEIGHBOURS"
        await asyncio.to_thread(lambda: state.digest)
        if not self.is_lost(applier):
            return False
        await applier.adopt(state)
        self._context.emit(
            Warning(
                f"FRAGMENT {index} WAS LOST AND {how}: nobody here has its state, or a copy of it; if a peer that has"
                " one comes back, its version wins"
            )
        )
        return True

    def _was_untrained(self, index: int) -> bool:
        """Whether its holders had no commit when they were last heard, so that their return would bring nothing."""
        tips = [tip for status in self._context.directory.silent().values() if (tip := status.tip(index)) is not None]
        return bool(tips) and not any(tip.tokens for tip in tips)

    async def _wait_for_holder(self, index: int) -> None:
        """This wait has no limit. A peer that takes part already shows it in its usual reports."""
        shown = ""
        self._holders.poll()
        while index in self._holders.awaited:
            if not self._holdings.tips() and shown != self._holders.describe():
                shown = self._holders.describe()
                self._context.emit(Activity("waiting", f"for {shown}"))
            await asyncio.sleep(LOST_CHECK_S)
            self._holders.poll()
        if shown:
            self._context.emit(Activity("starting"))

    async def _from_neighbors(self, index: int, start: GlobalState) -> GlobalState:
        tips = self._tokens()
        before = max((other for other in tips if other < index), default=None)
        after = min((other for other in tips if other > index), default=None)
        states = [await self._state(other) for other in (before, after) if other is not None]
        spec = self._fragments[index]
        layout = self._layouts[index]
        blocks_at = self._initial_model.blocks_at()
        blocks: dict[int, dict[str, torch.Tensor]] = {}
        for state in states:
            first, end = self._fragments[state.fragment].blocks
            number = end - 1 if state.fragment < index else first
            views = dict(self._layouts[state.fragment].views(state.weights))
            blocks[number] = of_block(views, blocks_at, number)
        tensors = interpolate_blocks(dict(layout.views(start.weights)), blocks_at, spec.blocks, blocks)
        weights = layout.flatten(tensors)
        tokens = min(state.tokens for state in states) // 2
        return GlobalState(index, 0, tokens, weights, tuple(torch.zeros(buffer.numel()) for buffer in start.buffers))

    async def _state(self, index: int) -> GlobalState:
        """This peer's own state of a fragment, or a downloaded one."""
        for own in self._holdings.states():
            if own.fragment == index and own.tokens:
                return own
        shape = StateShape(index, self._layouts[index].numel, outer_step.num_buffers(self._context.run))
        found = await self._synchronizer.fetch(shape, better_than=None)
        assert found is not None, "without `better_than` any tip is good enough"
        await self._synchronizer.discard_download(shape)
        return found

    def _others_tokens(self) -> dict[int, int]:
        """Fragment -> tokens, for the fragments that other peers hold."""
        return attested_tokens(self._context.directory.alive().values())

    def _tokens(self) -> dict[int, int]:
        """Fragment -> tokens, for the fragments that any peer holds and has trained."""
        own = {state.fragment: state.tokens for state in self._holdings.states()}
        return {index: tokens for index, tokens in sorted((self._others_tokens() | own).items()) if tokens}


def of_block(tensors: Mapping[str, torch.Tensor], blocks_at: str, number: int) -> dict[str, torch.Tensor]:
    """The tensors of one block, by their names inside it."""
    start = f"{blocks_at}.{number}."
    return {name[len(start) :]: values for name, values in tensors.items() if name.startswith(start)}


def interpolate_blocks(
    start: Mapping[str, torch.Tensor],
    blocks_at: str,
    span: tuple[int, int],
    neighbors: Mapping[int, Mapping[str, torch.Tensor]],
) -> dict[str, torch.Tensor]:
    """A copy of `start` with the tensors of blocks `span` [first, end) linearly interpolated between the neighbors;
    fp32.

    A tensor that no neighbor has in the same shape stays as it is in `start`. `neighbors`: number of one or two
    blocks outside of the span -> tensors by their names inside the block. Every operation is elementary and rounded by
    itself, so all machines get the same bits (I1).
    """
    result = dict(start)
    before = max((number for number in neighbors if number < span[0]), default=None)
    after = min((number for number in neighbors if number >= span[1]), default=None)
    for number in range(*span):
        for inside, values in of_block(start, blocks_at, number).items():
            found = {
                near: neighbors[near][inside]
                for near in (before, after)
                if near is not None and inside in neighbors[near] and neighbors[near][inside].shape == values.shape
            }
            if before in found and after in found:
                assert before is not None and after is not None
                share = (number - before) / (after - before)
                low = torch.mul(found[before], 1 - share)
                high = torch.mul(found[after], share)
                result[f"{blocks_at}.{number}.{inside}"] = torch.add(low, high)
            elif found:
                [only] = found.values()
                result[f"{blocks_at}.{number}.{inside}"] = only
    return result
