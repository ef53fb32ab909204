"""Loads a run's global weights from a peer's disk or from a live swarm, for export, evaluation or inference."""

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal

import torch

from swarm.averaging.decisions.finality import total_tokens
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.scores.scorecard import MAX_SCORECARD_BYTES, Scorecard, read_scorecard
from swarm.checkpoint.scores.validation_record import (
    MILESTONES,
    ValidationRecord,
    change_of,
    is_baseline,
    read_stage_validations,
    read_validations,
)
from swarm.checkpoint.state_io import StateReader
from swarm.config import RunConfig, run_from_json
from swarm.data.files.local_files import LocalFiles
from swarm.data.templates.owner_templates import use_owner_templates
from swarm.errors import ConfigError, JoinError, NetworkError, StateError, SwarmError
from swarm.export.provenance import Provenance, stored_provenance
from swarm.home.control_socket import NotRunning, ask_peer, status_in_run
from swarm.home.home import Home
from swarm.home.run_store import RunStore, Schedule, StoredProgress
from swarm.home.saved_run import saved_run, with_local_paths
from swarm.home.transaction import numbered_folders
from swarm.host.system import shell_word
from swarm.inference.model_target import enclosing_run_folder, home_with_run
from swarm.inference.swarm_download import fetch_model, fetch_weights
from swarm.model.fragments import find_blocks, fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.tensors import set_tensors
from swarm.model.weights.initial_weights import open_initial_weights
from swarm.network.wire.maddr import peer_id_of
from swarm.observer import Observer
from swarm.peer.join.company_file import missed_end_note
from swarm.peer.join.run_folder import allow_local_copy, check_has_base, noted_files, resolve_base_folder
from swarm.peer.reports import report
from swarm.peer.reports.contributor_book import read_names
from swarm.peer.reports.provenance_exchange import CALL_S, MAX_ASKED, ask_provenance
from swarm.peer.result.own_result import result_of
from swarm.store.checkpoints import paths_in
from swarm.store.inputs import is_received
from swarm.store.models import NO_MODEL, StoredModel, Wanted, best_model, model_at, newest_model
from swarm.store.references import MANIFEST
from swarm.train import held_model
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import CPU, HeldModel
from swarm.ui.scorecard_text import verdict_line
from swarm.ui.status import validation_line

Say = Callable[[str], None]
Which = Literal["newest", "best", "auto"]
"""With `auto`, the newest checkpoint is used, unless the run is complete and the best one is clearly better"""
OUTDATED_SHARE = 0.02
OUTDATED_ROUNDS = 2
"""Fragments have separate rounds, so one is outdated only if it lacks both this share and this many rounds"""
RECENT_MILESTONES = 1.5
"""A validation that is older says nothing about the present weights"""


class _PartialModel(StateError):
    """The checkpoint is that of a stage."""


class _Unsaved(StateError):
    """The running peer has newer weights than its disk."""


class _OutdatedSpares(Exception):
    """The spare copies are too old to complete the checkpoint."""


@dataclass(frozen=True)
class GlobalWeights:
    """All fragments of a run. `held.model` may be a skeleton, whose weights or frozen base are read only where they
    are needed."""

    run: RunConfig
    held: HeldModel
    states: list[GlobalState]
    names: list[str] = field(default_factory=list)
    """The names of the peers that trained, as far as they are known"""
    chosen_names: Mapping[str, str] = field(default_factory=dict)
    """The name of each peer whose name is known, by its id"""
    files: LocalFiles = field(default_factory=LocalFiles)
    """Where the home folder's peer finds the run's text"""
    base: str | None = None
    """The folder of the frozen base of a run with adapters, if it is not on the hub"""
    is_best: bool = False
    """Whether this is the checkpoint that did best on held-out text"""
    cache: BaseCache | None = None
    """The home folder's cache of frozen base models, read-only"""
    missing_tokens: int = 0
    """The tokens that remain until the end of the run, or 0 if it is complete"""
    scorecard: Scorecard | None = None
    """The scorecard of these weights, if they are the result of the run"""
    is_complete: bool = True
    provenance: Provenance = field(default_factory=Provenance)
    """The provenance of the model that the run started from"""
    store: RunStore | None = None
    """The run's folder, unless the weights are from a live swarm"""
    home: Path | None = None
    """The home folder of a command that has fetched them from a live swarm"""
    harm: str = ""
    """The score by which the original model is clearly better than these weights; empty if there is none"""
    is_rolled_back: bool = False
    """Whether the owner has discarded these weights"""
    degeneration: str = ""
    """How the answers of these weights have degenerated; empty if they have not"""

    def check_wanted(self, option: str = "--{}", *, replaces: bool = False) -> None:
        """Check that these weights are fit for a plain export. Raises StateError for weights that are exported only if
        they are asked for by name. `option` formats such a name as the user would give it. `replaces`: the
        export would take the place of an earlier one."""
        has_best = self.store is not None and bool(numbered_folders(self.store.best))
        anyway = "To export it anyway, add " + " or ".join(map(option.format, ["newest", *["best"] * has_best]))
        if self.harm:
            do = f"keep the original, or train again with a lower --lr or more text. {anyway}"
            raise StateError("the original model is better, so nothing is exported", why=self.harm, do=do)
        if self.degeneration and replaces:
            do = f"train again with a lower --lr or more text, or choose a new folder. {anyway}"
            raise StateError("this model does not replace an earlier export", why=self.degeneration, do=do)
        if self.is_rolled_back:
            why = "the owner has returned the run to earlier weights"
            raise StateError("this model was discarded", why=why, do=f"start your peer, and try again. {anyway}")

    @property
    def tokens(self) -> int:
        """Tokens trained by the swarm: the minimum over all fragments."""
        return min(state.tokens for state in self.states)

    @property
    def is_loaded(self) -> bool:
        """Whether `held` has values, and is not only a skeleton."""
        return bool(self.held.states)

    def parameters(self) -> dict[str, torch.Tensor]:
        """The trained tensors by name."""
        return {
            slot.name: state.read_weights(slot.start, slot.start + slot.numel).view(slot.shape)
            for state in self.states
            for slot in self.held.layouts[state.fragment].slots
        }

    def load(self, device: torch.device = CPU) -> HeldModel:
        """The whole model with these weights on `device`. Raises ConfigError if the frozen base is not the run's."""
        if self.is_loaded:
            held = self.held
            held_model.load_states(held, self.states)
        else:
            held = held_model.build_held_model(
                self.run, weights_from=self.base, device=device, cache=self.cache, states=self.states
            )
        torch.nn.Module.to(held.model, device)
        return held

    def initial_part(self, part: tuple[int, int], device: torch.device = CPU) -> HeldModel:
        """The fragments [first, end) as they were at the start of the run, newly built."""
        return held_model.build_held_model(self.run, part=part, weights_from=self.base, device=device, cache=self.cache)


def from_folder(
    path: Path,
    *,
    run_id: str | None = None,
    base: str | None = None,
    with_base: bool = True,
    say: Say,
    which: Which = "newest",
) -> GlobalWeights:
    """A checkpoint in a home folder, in a run's folder, or in its `checkpoints`; or the checkpoint that `path` names
    (.../checkpoints/000042). `say` gets messages for the user.

    `base`: folder of the frozen base of a run with adapters, if it is not the one that the peer used. `with_base`
    False: only the adapters are needed, so it is an error if the run has none. Raises SwarmError."""
    folder = path.expanduser().resolve()
    if (run_folder := enclosing_run_folder(folder)) is not None:
        run = read_run(RunStore(run_folder))
        only = folder if (folder / MANIFEST).is_file() else None
        return _saved(run, RunStore(run_folder), only or which, base=base, with_base=with_base, say=say)
    return from_home(path, run_id=run_id, base=base, with_base=with_base, say=say, which=which)


def from_home(
    path: Path,
    *,
    run_id: str | None = None,
    base: str | None = None,
    with_base: bool = True,
    say: Say,
    which: Which = "newest",
    other_homes: Sequence[Path] = (),
) -> GlobalWeights:
    """A checkpoint in a home folder. `other_homes`, of the run's other stages, add their fragments. If some are still
    missing or outdated, or the running peer cannot save them, the model is fetched from the live swarm.
    Raises SwarmError."""
    home = home_with_run(path, run_id)
    run = saved_run(home, run_id)
    others = [Home.open(other, exclusive=False).run_store(run.run_id) for other in other_homes]
    folder = home.run_folder(run.run_id)
    load_stored = partial(_saved, run, RunStore(folder), which, base=base, with_base=with_base, say=say, others=others)
    fetch = partial(_from_own_swarm, home, run, base=base, with_base=with_base, say=say, which=which)
    if other_homes or not home.join_maddrs:
        return load_stored()
    try:
        return load_stored(accepts_outdated=False)
    except (_PartialModel, _Unsaved) as stored:
        lack = "cannot save" if isinstance(stored, _Unsaved) else "has stored only a part of"
        say(f"this peer {lack} the model, so it is fetched from the swarm")
        try:
            return fetch()
        except (JoinError, NetworkError, StateError) as error:
            raise StateError(stored.what, why=f"{stored.why}, but {error.what}", do=stored.do) from None
    except _OutdatedSpares:
        say("this peer's copies of the other layers are outdated, so the model is fetched from the swarm")
    try:
        return fetch()
    except (JoinError, NetworkError, StateError) as error:
        say(f"using the stored copies, since {error.what}")
    return load_stored()


def _from_own_swarm(
    home: Home, run: RunConfig, *, base: str | None, with_base: bool, say: Say, which: Which
) -> GlobalWeights:
    store = home.run_store(run.run_id)
    base = base or resolve_base_folder(run, store, None)
    if base is not None and is_received(base):  # the running peer writes to that folder
        base = None
    peers = [*home.join_maddrs, *home.address_book]
    found = from_swarm(peers, run_id=run.run_id, base=base, with_base=with_base, say=say, home=home.path, which=which)
    names = {**read_names(store), **found.chosen_names}
    provenance = stored_provenance(store) or found.provenance
    harm = found.harm or _stored_harm(store, run, found.states)
    degeneration = found.degeneration or _stored_degeneration(store, found.states)
    files = noted_files(run, store) or LocalFiles()
    return replace(found, chosen_names=names, provenance=provenance, files=files, harm=harm, degeneration=degeneration)


def from_swarm(
    initial_peers: list[str],
    *,
    run_id: str | None = None,
    base: str | None = None,
    with_base: bool = True,
    say: Say,
    join_timeout_s: float = 20.0,
    home: Path | None = None,
    which: Which = "newest",
) -> GlobalWeights:
    """Download each fragment at its newest version that several peers attest. `home` has the ticket of a private run.
    Raises SwarmError."""
    with Observer(initial_peers, run_id=run_id, join_timeout_s=join_timeout_s, home=home) as observer:
        observer.ask_everybody()
        base = fetch_model(observer, base, with_base=with_base, say=say, home=home)
        network = observer.network
        holders = [status for status in network.directory.alive().values() if status.held()]
        tips = [tip for status in holders for tip in status.held().values()]
        has_ended = bool(holders) and all(status.leaving for status in holders)
        card = network.run(_ask_scorecard(observer)) if has_ended and which == "auto" else None
        best = card.digests if card is not None and all(card.tokens < tip.tokens for tip in tips) else []
        if best:
            say("the best checkpoint did better on held-out text than the last one; --newest gives the last one")
        held = _unloaded(observer.run, base, with_base=with_base)
        states = fetch_weights(observer, {index: one.numel for index, one in held.layouts.items()}, home, say, best)
        for note in observer.notes:
            say(note)
        if len({index for status in holders for index in status.held()}) < len(states):  # the others are spare copies
            _check_ages(states, which, say)
        chosen_names = {seen.peer_id: seen.status.name for seen in observer.seen()}
        provenance = network.run(ask_provenance(observer.run, network, map(peer_id_of, initial_peers)))
        progress = _progress_of(observer.run, None, states)
        if not best:
            _say_if_incomplete(progress, say)
        return GlobalWeights(
            observer.run,
            held,
            states,
            given_names(observer),
            chosen_names,
            base=base,
            is_best=bool(best),
            missing_tokens=0 if best else progress.missing_tokens,
            is_complete=bool(best) or progress.is_complete,
            provenance=provenance or Provenance(),
            harm=_harm_in(card),
            home=home,
            degeneration=card.degeneration if card else "",
        )


async def _ask_scorecard(observer: Observer) -> Scorecard | None:
    """Ask a peer that the run trusts for the scorecard of the result of a complete run."""
    network = observer.network
    for peer_id in [one for one in network.directory.alive() if observer.run.trusts(one)][:MAX_ASKED]:
        with contextlib.suppress(NetworkError, ValueError):  # it has none
            _, body = await network.endpoint.call(
                peer_id, "scorecard", deadline_s=CALL_S, max_answer=MAX_SCORECARD_BYTES
            )
            if len((card := Scorecard.model_validate_json(body)).digests) == observer.run.fragments:
                return card
    return None


def given_names(observer: Observer) -> list[str]:
    """Names of the present trainers, without those that were generated from a peer id."""
    return report.new_names(((seen.peer_id, seen.status) for seen in observer.seen()), [])


def journal_names(path: Path) -> list[str]:
    """Names of the contributors, from the `Contributors` events in a peer's journal."""
    names: set[str] = set()
    with contextlib.suppress(OSError), path.open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if '"contributors"' in line:
                with contextlib.suppress(ValueError, TypeError, KeyError, RecursionError):
                    event = json.loads(line)
                    if event["event"] == "contributors":
                        names |= {str(name) for name in event["names"]}
    return sorted(names)


def read_run(store: RunStore) -> RunConfig:
    """The run in this folder, which may have been copied under another name. Raises SwarmError."""
    path = store.config.path
    try:
        return with_local_paths(run_from_json(path.read_bytes()), store)
    except OSError as error:
        raise ConfigError(f"cannot read {path}", why=str(error.strerror or error), do="check the folder") from None


def _unloaded(run: RunConfig, base: str | None, *, with_base: bool) -> HeldModel:
    """The run's model without its trained weights or frozen base."""
    if run.model.lora is None and not with_base:
        raise ConfigError(
            f"{run.run_id} has no adapters", why="it trains all weights of its model", do="export the whole model"
        )
    if run.model.lora is None:
        stage = open_initial_weights(run, weights_from=base, readable=False).stage
        trained = {name: one for name, one in stage.held() if one.requires_grad}
        set_tensors(stage.model, {name: one.detach().to("meta") for name, one in trained.items()})
    else:
        model = build_skeleton(run)
        stage = Stage(model, 0, find_blocks(model)[1])
    fragments = fragments_of(run, stage.model)
    layouts = {fragment.index: fragment_layout(fragment) for fragment in fragments}
    return HeldModel(stage.model, stage, fragments, fragments, layouts, {})


def _saved(
    run: RunConfig,
    store: RunStore,
    which: Which | Path,
    *,
    base: str | None,
    with_base: bool,
    say: Say,
    others: Sequence[RunStore] = (),
    accepts_outdated: bool = True,
) -> GlobalWeights:
    check_has_base(run, base)
    use_owner_templates(run, store)
    if base is not None:
        allow_local_copy(run, base)
    base = base or resolve_base_folder(run, store, None)
    held = _unloaded(run, base, with_base=with_base)
    reader = StateReader({index: one.numel for index, one in held.layouts.items()}, outer_step.num_buffers(run))
    wanted = Wanted(run.fragments, verify=reader.read, warn=say)
    is_running = which in ("newest", "auto") and _ask_for_checkpoint(store, run)
    model = _whole_model(run, store, which, wanted, others)
    states = reader.states(model)
    if model.has_copies and _outdated_layers(states):
        if not accepts_outdated:
            raise _OutdatedSpares
        _check_ages(states, which, say)
    progress = _progress_of(run, store, states)
    is_best = which == "best"
    if which == "auto" and (best := _better_model(run, store, states, wanted, say)):
        states = reader.states(best)
        is_best = True
    if not isinstance(which, Path) and which != "best":
        advice = ". Start your peer to continue, or to fetch what others have trained"
        _say_if_incomplete(progress, say, ". Your peer is still running" if is_running else advice)
    if not isinstance(which, Path) and (note := missed_end_note(store, is_running=is_running)):
        say(note)
    card = read_scorecard(store)
    return GlobalWeights(
        run,
        held,
        states,
        journal_names(store.events.path),
        read_names(store),
        noted_files(run, store) or LocalFiles(),
        base,
        is_best,
        BaseCache(store.home, writable=False, say=say),
        progress.missing_tokens,
        card if card is not None and card.digests == [state.digest for state in states] else None,
        progress.is_complete,
        stored_provenance(store) or Provenance(),
        store,
        harm=_stored_harm(store, run, states),
        is_rolled_back=progress.awaits_rollback,
        degeneration=_stored_degeneration(store, states),
    )


def _whole_model(
    run: RunConfig, store: RunStore, which: Which | Path, wanted: Wanted, others: Sequence[RunStore]
) -> StoredModel:
    """Find a stored model that has all fragments. Raises StateError."""
    if isinstance(which, Path):
        model = model_at(store, which, wanted)
    elif which == "best":
        model = best_model(store, wanted)
    else:
        model = newest_model(store, wanted, with_copies=True, others=others)
    if model.checkpoint is None and which == "best":
        raise StateError(
            f"there is no best checkpoint in {store.folder}",
            why="a peer keeps one if it holds the whole model and has measured it on held-out text after a round",
            do="leave out --best to get the newest one",
        )
    if model.checkpoint is None:
        raise StateError(
            f"there is no checkpoint of {run.run_id} in {store.checkpoints}",
            why="a peer writes one from time to time, and when it leaves",
            do="start your peer and try again, or give the address of a live peer with --initial-peers",
        )
    if len(model.states) < run.fragments:
        raise _PartialModel(
            f"the newest checkpoint in {model.checkpoint.path.parent} is not the whole model",
            why=f"that peer has {len(model.states)} of its {run.fragments} fragments; others hold the rest",
            do="try again while those peers are online, or give the address of one with --initial-peers",
        )
    return model


def _harm_in(card: Scorecard | None) -> str:
    if card is None or card.verdict != "worse":
        return ""
    return card.degeneration or (f"on held-out rows: {verdict_line(card)}" if card.scores else "the loss is not finite")


def _stored_degeneration(store: RunStore, states: Sequence[GlobalState]) -> str:
    card = read_scorecard(store)
    if card is not None and card.verdict and card.digests == [state.digest for state in states]:
        return card.degeneration
    record = read_validations(store)
    return record.degeneration_at(min(state.tokens for state in states)) if record else ""


def _stored_harm(store: RunStore, run: RunConfig, states: Sequence[GlobalState]) -> str:
    """`GlobalWeights.harm` by the scorecard of these weights, or else by a validation from shortly before them."""
    card = read_scorecard(store)
    if card is not None and card.verdict and card.digests == [state.digest for state in states]:
        return _harm_in(card)
    records = read_validations(store), read_stage_validations(store)
    return next(filter(None, (_validated_harm(record, run, states) for record in records)), "")


def _validated_harm(record: ValidationRecord | None, run: RunConfig, states: Sequence[GlobalState]) -> str:
    tokens = min(state.tokens for state in states)
    control = states[0].control
    if record is None or not is_baseline(record.first, total_tokens(run, control.changes)):
        return ""
    result = record.best if record.best.swarm_tokens == tokens else record.newest
    earliest = tokens - RECENT_MILESTONES * total_tokens(run, control.changes) / MILESTONES
    if result.swarm_tokens <= max(earliest, control.rollback_tokens) or change_of(record.first, result) != "worse":
        return ""
    scores = f"{validation_line(result)}, and the original {validation_line(record.first)}"
    return f"on held-out rows, the model after {result.swarm_tokens:,} tokens has {scores}"


def _check_ages(states: Sequence[GlobalState], which: Which | Path, say: Say) -> None:
    """Raises StateError if some layers are outdated, unless a checkpoint was asked for by name."""
    if not (ages := _outdated_layers(states)):
        return
    if which == "auto":
        do = "try again while the peers that train them are online, or add --newest to take this model anyway"
        raise StateError("some layers are outdated", why=ages, do=do)
    say(f"warning: some layers are outdated: {ages}")


def _outdated_layers(states: Sequence[GlobalState]) -> str:
    """Empty if the fragments are of about the same age."""
    newest = max(states, key=lambda state: state.tokens)
    fewest = min(state.tokens for state in states)
    tolerance = max(OUTDATED_SHARE, OUTDATED_ROUNDS / max(1, newest.version))
    if fewest >= (1 - tolerance) * newest.tokens:
        return ""
    return f"they have {fewest:,} tokens against {newest.tokens:,}, so this model may be much worse than the swarm's"


def _ask_for_checkpoint(store: RunStore, run: RunConfig) -> bool:
    """Let a running peer save its newest state, since a short run advances far between two checkpoints. Returns
    whether there is such a peer. Raises StateError if it cannot, since the stored model is then not the newest."""
    home = store.home
    if not status_in_run(home, run.run_id):
        return False
    try:
        ask_peer(home, "checkpoint")
    except NotRunning:  # it has just ended, and has written one
        return False
    except SwarmError as error:
        do = error.do
        for older in paths_in(store, store.checkpoints)[-1:]:
            do += f". For the older model in its last checkpoint: --home {shell_word(older)}"
        raise _Unsaved("your peer cannot save its newest weights", why=error.summary, do=do) from None
    return True


def _better_model(
    run: RunConfig, store: RunStore, newest: list[GlobalState], wanted: Wanted, say: Say
) -> StoredModel | None:
    """The best checkpoint, if it is the result of a complete run in place of the `newest` states."""
    result = result_of(run, store, newest, wanted)
    if not result.best:
        return None
    found = best_model(store, wanted) if _progress_of(run, store, newest).is_complete else NO_MODEL
    best = found if result.weights[1] == [state.digest for state in found.states] else None
    better, last = (
        f" after {score.swarm_tokens:,} tokens ({validation_line(score)})" if score else ""
        for score in (result.best_score, result.final_score)
    )
    say(
        f"the best checkpoint{better} did better on held-out text than the last one{last}: "
        + ("using the better one; --newest gives the last one" if best else "--best gives the better one")
    )
    return best


def _progress_of(run: RunConfig, store: RunStore | None, states: list[GlobalState]) -> StoredProgress:
    """The store's answer for the loaded states, since a running peer may have written newer ones meanwhile."""
    fragments = [(state.tokens, Schedule.of(state.control.changes.model_dump())) for state in states]
    return StoredProgress.of(run, fragments, store)


def _say_if_incomplete(progress: StoredProgress, say: Say, advice: str = "") -> None:
    if progress.missing_tokens:
        total = progress.tokens + progress.missing_tokens
        why = "the run is incomplete"
        if progress.is_stopped:
            why = "a friend has the newer one at which the run was stopped"
        say(f"this model is {progress.percent} % trained ({progress.tokens:,} of {total:,} tokens): {why}{advice}")
    elif progress.awaits_rollback:
        say(f"this model is from before the owner's rollback: the run is incomplete{advice}")
