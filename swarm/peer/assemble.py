"""Builds a peer's part of the model, and the mover of a pipeline stage."""

import dataclasses
import functools
import time
from collections.abc import Callable, Iterable, Mapping

import torch

from swarm.averaging.averager import Averager
from swarm.averaging.state import outer_step
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint.checkpoint import Checkpoint, load_newest
from swarm.checkpoint.state_io import StateReader
from swarm.config import PeerConfig, RunConfig
from swarm.events import Bus, Check, Warning
from swarm.home.home import Home
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.network.network import Network
from swarm.network.wire.records import Status
from swarm.peer.data.long_rows import describe_cut, example_sources, longest_example, plan_long_rows
from swarm.peer.data.own_text import NOT_READ, has_own_text
from swarm.peer.data.peer_text import PeerText
from swarm.peer.data.text_consent import check_login_allowed, text_needs
from swarm.peer.data.text_found import check_text_found
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.disk_check import check_disk
from swarm.peer.join.first_part import first_part, plan_part, uncontested_plan
from swarm.peer.join.model_sharing import ModelReceiver
from swarm.peer.join.run_folder import RunChoice
from swarm.peer.mover import Mover, MoverContext
from swarm.peer.reports.layer_exchange import serve_blocks
from swarm.peer.reports.report import no_work_warning
from swarm.peer.spare_bases import SpareBases
from swarm.store.inputs import is_received
from swarm.train.base_cache import BaseCache
from swarm.train.fragment_tensors import split_fragments
from swarm.train.held_model import HeldModel, slow_attention_note, slow_base_note
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.train.memory.planner import check_keeps_text_home
from swarm.train.trainer import Trainer
from swarm.version import VERSION

SLOW_PANEL_BYTES = 10**9
PLAN_HAS_GROWN = (
    "this version plans {} for the layers that this peer has held, which exceeds its memory limit. It keeps them, "
    "so that the run goes on. Raise --max-memory, or hold fewer with --max-fragments"
)


class PartBuilder:
    """Builds this peer's part of the model, and fetches its frozen base from other peers if necessary."""

    def __init__(self, config: PeerConfig, entry: SwarmEntry, network: Network, home: Home, bus: Bus) -> None:
        self._config = config
        self._entry = entry
        self._network = network
        self._bus = bus
        self._began = time.monotonic()
        self.base_cache = BaseCache(home.path, say=self._say)
        self._receiver = ModelReceiver(
            entry.run, network, entry.store, say=self._say, home=home.path, remote=entry.remote
        )
        self.text_needs = text_needs(entry.run, entry.store, entry.files, network.peer_id)
        self.tentative_plan: HoldingPlan | None = None
        """The plan that the peer's status shows while `plan` is running."""
        self.is_idle = False
        """Whether the user was warned that no peer sends work to this part."""
        self.cut_tokens = 0
        """This has the meaning of `TextPace.cut_tokens`."""
        self.saved: Checkpoint | None = None
        """The checkpoint that the part was built from, until the state is restored."""

    def plan(self, choice: RunChoice, device: torch.device) -> HoldingPlan:
        """Decide which part of the model this peer will hold."""
        self.tentative_plan = choice.plan
        if choice.plan is not None:  # it may rest on the consent for other --data
            check_keeps_text_home(choice.plan, self._config, device, self.text_needs)
            return choice.plan
        entry = self._entry
        network = self._network
        statuses = self._network.directory.alive()
        config = dataclasses.replace(self._config, base=entry.base_folder)

        def make_plan(others: Mapping[str, Status], run: RunConfig = entry.run) -> HoldingPlan:
            return plan_part(
                run,
                config,
                device,
                statuses=others,
                peer_id=network.peer_id,
                store=entry.store,
                text=self.text_needs,
            )

        def announce(plan: HoldingPlan | None) -> Mapping[str, Status]:
            self.tentative_plan = plan
            network.run(network.directory.exchange_all_statuses())
            return network.directory.alive()

        plan = make_plan(statuses) if config.fragment_span else uncontested_plan(make_plan, announce, statuses)
        if plan.fragment_span[0] == 0:
            check_login_allowed(entry.run, entry.store)
            check_text_found(entry.run, entry.files)
            if example_sources(entry.run):
                plan = self._with_long_rows(plan, lambda run: make_plan(statuses, run))
        elif warning := no_work_warning(plan.fragment_span, statuses.values(), entry.run.fragments):
            self._bus.emit(warning)  # now, before this peer downloads what it may never use
            self.is_idle = True
        check_disk(entry.run, plan, config, entry.store, self._bus.emit)
        return plan

    def _with_long_rows(self, plan: HoldingPlan, plan_run: Callable[[RunConfig], HoldingPlan]) -> HoldingPlan:
        entry = self._entry
        self._network.run(self.fetch_base(()))  # only the tokenizer
        longest = longest_example(entry.run, entry.files, entry.base_folder)
        plan = plan_long_rows(plan, longest, plan_run)
        if longest > plan.longest_row:
            self.cut_tokens = longest
            self._bus.emit(Warning(describe_cut(plan, longest)))
        return plan

    def build(self, plan: HoldingPlan, held: HeldModel | None, device: torch.device) -> tuple[HoldingPlan, HeldModel]:
        """Build the planned part, or the first fragment of it. `held`: the part that a new run has built already."""
        entry = self._entry
        network = self._network
        if plan.fragment_span[0] > 0 and has_own_text(entry.run, entry.files):
            self._bus.emit(Warning(NOT_READ))
        if held is None:
            part = first_part(entry.run, plan, entry.store, statuses=network.directory.alive(), peer_id=network.peer_id)
            network.run(self.fetch_base(range(*part)))
            mode = plan.planner.memory_mode
            self.saved = self._open_checkpoint(part, StateStore(mode.retention))
            states = self.saved.states if self.saved else []
            held = mode.build_model(
                entry.run, device, part=part, weights_from=entry.base_folder, cache=self.base_cache, states=states
            )
        serve_blocks(network.endpoint, [fragment.blocks for fragment in held.all_fragments])
        for note in filter(None, (slow_base_note(entry.run, device), slow_attention_note(held.model, device))):
            self._say(note)
        text = f"{plan.description}; {plan.memory_summary}\n{plan.memory_table}"
        self._bus.emit(Check("memory", text, round(time.monotonic() - self._began, 1)))
        if plan.memory_plan.fits:
            entry.store.fitted_version.write_soon(VERSION)
        else:
            self._bus.emit(Warning(PLAN_HAS_GROWN.format(plan.memory_plan.summary)))
        if plan.planner.memory_mode.has_panels and plan.planner.base.panel_bytes > SLOW_PANEL_BYTES:
            self._say("rearranging the frozen base for faster products on this CPU, which can take a minute")
        plan.planner.memory_mode.prepare_model(held.model, device)
        return plan, held

    def _open_checkpoint(self, part: tuple[int, int], store: StateStore) -> Checkpoint | None:
        """A peer that resumes starts from it, so that it need not write the initial weights to disk again."""
        if not store.reads_by_range:
            return None
        run = self._entry.run
        fragments = fragments_of(run, build_skeleton(run))[slice(*part)]
        warnings: list[str] = []
        numels = {fragment.index: fragment_layout(fragment).numel for fragment in fragments}
        reader = StateReader(numels, outer_step.num_buffers(run), store)
        saved = load_newest(self._entry.store, reader, num_fragments=run.fragments, warn=warnings.append)
        for text in warnings if saved else ():  # otherwise `restore_state` reports them
            self._bus.emit(Warning(text))
        return saved

    async def fetch_base(self, fragments: Iterable[int]) -> None:
        if is_received(self._entry.base_folder):
            await self._receiver.fetch(fragments)
        else:
            await self._receiver.fetch_templates(self._entry.base_folder)

    def _say(self, text: str) -> None:
        self._bus.emit(Check("model", text, 0.0))

    def build_mover(
        self,
        averager: Averager,
        trainer: Trainer,
        held: HeldModel,
        plan: HoldingPlan,
        text: PeerText,
        bases: SpareBases | None,
    ) -> Mover:
        """Build the mover of a stage. `held` has all fragments of the plan, or one of them. The caller should not keep
        it, so that the mover can free fragments."""
        run = self._entry.run
        network = self._network
        if self.text_needs.stays_home:
            trainer.serving.chain.own_route = sorted({network.peer_id, *self.text_needs.own_peers})
        span = held.fragments[0].index, held.fragments[-1].index + 1
        context = MoverContext(
            run,
            plan.planner,
            averager,
            trainer.serving,
            trainer,
            network.directory,
            text.open_async,
            self.fetch_base if bases is None else functools.partial(bases.fetch_to_load, self.fetch_base),
            self._bus.emit,
            [one.blocks for one in held.all_fragments],
        )
        return Mover(
            network.peer_id,
            context,
            split_fragments(held),
            serving=span,
            target=plan.fragment_span,
            may_move=self._config.fragment_span is None and not run.averaging.method.is_lockstep,
            text=self.text_needs,
        )
