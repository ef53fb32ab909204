"""Measures a run's weights on a peer's held-out rows, within its time budget and its memory.

Outcomes are kept for each version of the weights, so the scorecard continues the validation of the same weights.
"""

import contextlib
import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import psutil
import torch
from pydantic import BaseModel

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.data.rewards.reward import Reward
from swarm.errors import ConfigError, HomeError
from swarm.evaluation.comparison import compare, count_defects
from swarm.evaluation.dataset import Subset
from swarm.evaluation.few_shot import rank_labels, trains_few_shot, with_few_shot_score
from swarm.evaluation.forgetting import forgetting_advice, with_general_loss
from swarm.evaluation.generation import CACHE_BYTES, FIRST_BATCH_ROWS, Answer
from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import validation_of
from swarm.evaluation.online.measured_peer import MeasuredPeer
from swarm.evaluation.online.stored_model import WORD_FOR_WORD, StoredModelScorer
from swarm.evaluation.online.time_budget import OutOfTime, TimeBudget
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Check, Validation
from swarm.host.hardware.container import usable_cores
from swarm.host.hardware.device import available_bytes, is_single_threaded
from swarm.host.hardware.reading_memory import validates_by_layer
from swarm.inference.local_model import LocalModel
from swarm.model.fragments import fragments_of
from swarm.model.lora import adapters_off
from swarm.model.model_builder import CausalModel
from swarm.model.objectives.training_loss import loss_of
from swarm.model.skeleton import build_skeleton
from swarm.model.tensors import share_tensors
from swarm.peer.data.own_text import own_validation_files
from swarm.peer.phase import PeerPhase
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import CPU
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.state_weights import state_reader

POLL_S = 0.1
KEPT_MEASUREMENTS = 16
"""The scorecard may be that of the best checkpoint, which was measured several validations ago"""
CACHE_SHARE = 0.5
"""The share of the free memory for the keys and values of generated answers"""
BLOCKING_LOSS_SHARE = 0.5
"""The share of the first loss's time limit, if training has to wait for it and for each of its ten repetitions"""
READING_SHARE = 0.25
"""The share of the time for answers. The rest is for the prompts and the arithmetic, since an unfinished batch yields
nothing"""
NOT_GENERATED = "skipped generating answers, since each token would read all weights again; see swarm evaluate"


class _Leaving(Exception):
    """The training thread is needed for the last round."""


class _Baseline(BaseModel):
    held_out: str
    log_probs: dict[int, list[list[float]]]
    answers: dict[int, Answer]
    word_for_word: dict[int, Answer] = {}


class Evaluator:
    """Measures a peer's model on its held-out text. Its methods raise SwarmError, for example if the peer has no
    held-out text."""

    def __init__(self, peer: MeasuredPeer) -> None:
        self._peer = peer
        self.budget = TimeBudget(peer)
        self.between: Callable[[], None] = lambda: None
        """Called before each forward pass; may raise to abort"""
        tensors = (tensor for index in range(peer.run.fragments) for tensor in peer.tensors(index).values())
        self._device = next((tensor.device for tensor in tensors if not tensor.is_cpu), torch.device("cpu"))
        mode = peer.plan.planner.memory_mode if peer.plan else MemoryMode()
        self._offloads_layers = mode.offloads_layers
        self._validates_concurrently = mode.validates_concurrently
        if mode.offloads_layers:
            self._device = peer.device
        self._is_by_layer = validates_by_layer(
            offloads_layers=mode.offloads_layers, in_files=mode.retention.in_files, adapters=mode.adapters
        )
        precision = peer.plan.precision if peer.plan else None
        may_halve = mode.uses_bf16 and self._device.type != "cpu" and precision is not None and precision.is_model_right
        self._layer_dtype = torch.bfloat16 if may_halve else torch.float32
        self._read_s = 0.0
        """The time in which a `LayerwiseModel` has last read all weights"""
        self._has_skipped_generation = False
        self._trained = functools.lru_cache(KEPT_MEASUREMENTS)(lambda digests: Measurement(self.held_out.dataset))
        self._reward: Reward | None = None
        self._warnings: list[str] = []
        self._few_shot_original: list[float | None] = []
        self._few_shot_trained: list[float | None] = []

    @functools.cached_property
    def held_out(self) -> ValidationSet:
        peer = self._peer
        entry = self._peer.entry
        if peer.run.objective.samples_answers and peer.reward is None:
            raise ConfigError("this peer has not loaded the run's reward")
        files = own_validation_files(peer.run, entry.files) or entry.files
        return ValidationSet(peer.run, files=files, base=entry.base_folder, cache=peer.home.path / "cache")

    @functools.cached_property
    def original(self) -> Measurement:
        stored = self._peer.entry.store.baseline.read(_Baseline.model_validate_json)
        if stored is not None and stored.held_out == self.held_out.digest:
            return Measurement(self.held_out.dataset, stored.log_probs, stored.answers, stored.word_for_word)
        return Measurement(self.held_out.dataset)

    def measurement(self, states: Sequence[GlobalState]) -> Measurement:
        is_trained = any(state.tokens for state in states)
        return self._trained(tuple(state.digest for state in states)) if is_trained else self.original

    def close(self) -> None:
        """End the reward's process, for which another thread may be waiting. The next measurement starts a new one."""
        reward = self._reward
        self._reward = None
        if reward is not None:
            reward.close()

    def validate(
        self, states: Sequence[GlobalState], into: Measurement, first: Validation | None, *, with_answers: bool = True
    ) -> Validation | None:
        """The result on the rows of `first`, which itself has as many rows as the time allows. If the answers take too
        long, the result has only the loss. A run with rewards has no loss, so its result is then None."""
        subset = self.held_out.subset_of(first)
        loss = loss_of(self._peer.run)
        budget = self.budget
        loss_s = budget.loss_s if self._has_spare_cores() else BLOCKING_LOSS_SHARE * budget.loss_s
        losses = self.measure(states, into, Subset(subset.losses, []), math.inf if first else loss_s).losses
        if with_answers:
            self.measure(states, into, Subset([], subset.answers), budget.answers_s * (2 if first else 1))
        covered = into.covered(Subset(losses, subset.answers))
        if first is not None and covered != subset:
            covered = Subset(losses, [])
        if not any(covered):
            return None
        if loss.has_reference:
            self.measure(states, self.original, Subset(covered.losses, []), math.inf)
        digest = first.held_out if first else self.held_out.digest_of(covered)
        result = validation_of(into, covered, loss, self.original)
        defects = count_defects(into, covered.answers) if covered.answers else {}
        return replace(result, held_out=digest, answers=len(covered.answers), defects=defects)

    def measure(self, states: Sequence[GlobalState], into: Measurement, subset: Subset, seconds: float) -> Subset:
        """Measure the model that the peer holds, and return the part of `subset` for which `seconds` sufficed.

        With spare cores, this runs beside the training. Otherwise it runs between two microbatches, in the memory of
        their activations, and on the only thread that Metal allows; but see `_measure_concurrently`."""
        if into.covered(subset) == subset:
            return subset
        peer = self._peer
        end_s = self.budget.spent_s + seconds

        def run(*, blocks_training: bool) -> None:
            if peer.trainer is not None:
                peer.trainer.make_room()
            model = self._held_model(states)
            self._fill(model, into, subset, end_s - self.budget.spent_s, blocks_training=blocks_training)

        if peer.trainer is not None and not self._has_spare_cores():
            if self._measure_concurrently(states, into, subset, seconds):
                return into.covered(subset)
            with contextlib.suppress(_Leaving):
                peer.boundary.submit(lambda: run(blocks_training=True)).result()
                return into.covered(subset)
            while peer.phase is PeerPhase.LEAVING:
                self.between()
                time.sleep(POLL_S)
            peer.boundary.submit(lambda: run(blocks_training=False)).result()
        else:
            run(blocks_training=False)
        return into.covered(subset)

    def _measure_concurrently(
        self, states: Sequence[GlobalState], into: Measurement, subset: Subset, seconds: float
    ) -> bool:
        """Reading a state in files repeats the outer steps since its checkpoint, which takes minutes for a large model.
        This thread does that while the training goes on. Returns False if it cannot."""
        peer = self._peer
        if not self._validates_concurrently or not any(state.num_replayed_steps for state in states):
            return False
        may_compile = peer.trainer is not None and peer.trainer.may_compile
        if not may_compile and not is_single_threaded(self._device):
            model = self._held_model(states)
        elif not self.budget.is_training:  # the training thread is idle, and can do more
            return False
        elif may_compile:  # tracing patches `nn.Module` for all threads
            model = peer.boundary.submit(lambda: self._held_model(states)).result()
            if not isinstance(model, LayerwiseModel) or not model.reads_between_blocks:
                return False
            model.call_modules = lambda compute: peer.boundary.submit(compute).result()
            if subset.answers:
                self._say_not_generated()
                subset = Subset(subset.losses, [])
        else:
            model = peer.boundary.submit(lambda: self._layerwise_model(states, CPU, torch.float32)).result()
        self._fill(model, into, subset, seconds)
        return True

    def measure_result(self, states: Sequence[GlobalState]) -> None:
        """After training, measure these weights and the original for `scorecard`, in the time that remains."""
        peer = self._peer
        budget = self.budget
        subset = self.held_out.for_scorecard
        budget.is_training, end_s, trained = False, budget.spent_s + budget.scorecard_s, self.measurement(states)
        cache = BaseCache(peer.home.path, writable=False, say=lambda text: None)
        stored = StoredModelScorer(peer.run, states, peer.entry.base_folder, self._device, cache)
        free_bytes = self._free_main_bytes()
        model = None
        with budget.spending("the result, by fragment") as on_progress:
            if peer.plan and peer.plan.planner.validates and all(map(peer.tensors, range(peer.run.fragments))):
                model = self._held_model(states)
            elif (model := self._open(stored, free_bytes)) is None:
                unanswered = Subset(trained.dataset.general + subset.losses, [] if trained.answers else subset.answers)
                stored.measure_by_fragment(
                    self.original, trained, unanswered, free_bytes, end_s - budget.spent_s, on_progress
                )
                if trained.covered(unanswered).answers:
                    self._warnings = [WORD_FOR_WORD]
        if model is None:
            return
        is_known = self.original.covered(subset) == subset
        self._fill(model, trained, subset, (end_s - budget.spent_s) * (1 if is_known else 2 / 3))
        if isinstance(model, LayerwiseModel):  # opening the original takes another pass over its weights
            is_late = budget.spent_s > end_s and any(self.original.covered(subset))
            is_known = is_late or self.original.covered(trained.covered(subset)) == trained.covered(subset)
        remaining_s = end_s - budget.spent_s
        self._few_shot_trained = self._rank_labels(model, is_original=False)
        if is_known and (self._few_shot_original or not self._few_shot_trained):
            return
        if peer.run.model.lora is None:
            del model
            model = self._open(stored, free_bytes, is_original=True)
        if model is None:
            return
        if not is_known:
            self._fill(model, self.original, trained.covered(subset), remaining_s)
        with adapters_off(model.module):
            self._few_shot_original = self._rank_labels(model, is_original=True)

    def scorecard(self, states: Sequence[GlobalState]) -> Scorecard:
        """Build the scorecard from whatever has been measured of these weights."""
        subset = self.held_out.for_scorecard
        both = [self.original, self.measurement(states)]
        warnings = self._warnings
        if not both[1].answers and both[1].word_for_word.keys() & subset.answers:
            both = [replace(one, answers=one.word_for_word) for one in both]
            warnings = [WORD_FOR_WORD]
        card = compare(both[0], both[1], subset, self._peer.run)
        card = with_general_loss(card, both[0], both[1], forgetting_advice(self._peer.run))
        card = with_few_shot_score(card, self._few_shot_original, self._few_shot_trained)
        return card.model_copy(update={"warnings": card.warnings + warnings})

    def _rank_labels(self, model: LocalModel, *, is_original: bool) -> list[float | None]:
        """The outcomes of `few_shot.py`, which has a time limit of its own. Empty for a run with another aim."""
        if not trains_few_shot(self._peer.run):
            return []
        prompt_format = self.held_out.prompt_format
        if is_original:  # bidirectional prompts would break it, so that any training would seem a gain
            prompt_format = replace(prompt_format, has_bidirectional_prompt=False, leading_ids=())
        end_s = self.budget.spent_s + self.budget.scorecard_s
        with self.budget.spending("unseen tasks") as on_progress:

            def check(done: int, total: int) -> None:
                self.between()
                on_progress(done, total)
                if self.budget.spent_s > end_s:
                    raise OutOfTime

            return rank_labels(model, self.held_out.dataset.tokenizer, prompt_format, check)

    def _held_model(self, states: Sequence[GlobalState]) -> LocalModel:
        if not self._is_by_layer:
            return LocalModel(model_with_states(self._peer, states))
        return self._layerwise_model(states, self._device, self._layer_dtype)

    def _layerwise_model(self, states: Sequence[GlobalState], device: torch.device, dtype: torch.dtype) -> LocalModel:
        peer = self._peer
        layouts = {one.index: fragment_layout(one) for one in fragments_of(peer.run, build_skeleton(peer.run))}
        tensors = {name: tensor for index in layouts for name, tensor in peer.tensors(index).items()}
        return LayerwiseModel(peer.run, tensors, state_reader(layouts, states), device, dtype)

    def _open(self, stored: StoredModelScorer, free_bytes: float, *, is_original: bool = False) -> LocalModel | None:
        model = None if self._is_by_layer else stored.load(free_bytes, is_original=is_original)
        if model is not None:
            return LocalModel(model)
        return None if stored.run.model.lora else stored.by_layer(self._layer_dtype, is_original=is_original)

    def _may_generate(self, model: LocalModel, indices: Sequence[int], seconds: float) -> bool:
        """False if reading the weights for one batch of answers would leave too little of `seconds`."""
        if not isinstance(model, LayerwiseModel):
            return True
        self._read_s = model.read_s or self._read_s
        examples = self.held_out.dataset.examples
        tokens = max((examples[index].max_tokens for index in indices[:FIRST_BATCH_ROWS]), default=0)
        is_too_slow = tokens * self._read_s > READING_SHARE * max(0.0, seconds)
        if is_too_slow and seconds > 0:
            self._say_not_generated()
        return not is_too_slow

    def _say_not_generated(self) -> None:
        if not self._has_skipped_generation:
            self._has_skipped_generation = True
            self._peer.bus.emit(Check("held out", NOT_GENERATED, 0.0))

    def _fill(
        self, model: LocalModel, into: Measurement, subset: Subset, seconds: float, *, blocks_training: bool = False
    ) -> None:
        """Half of the time is reserved for answers. A new measurement completes at least one batch of losses, and
        one of answers if they are short and the weights are in memory."""
        peer = self._peer
        budget = self.budget
        began_s = self.budget.spent_s
        what = "the original" if into is self.original else "the model"
        if self._reward is None and peer.reward is not None:
            self._reward = Reward(peer.reward)
        cache_bytes = max(CACHE_BYTES / 2, CACHE_SHARE * self._unplanned_bytes(blocks_training=blocks_training))
        rows = max(FIRST_BATCH_ROWS, len(self.original.answers))  # there was time for that many before
        general = into.dataset.general
        losses = Subset(general + subset.losses, [])

        def run(part: Subset, limit_s: float) -> None:
            needs_answers = bool(part.answers and self.held_out.for_validation.answers)
            is_optional = bool(part.answers) and isinstance(model, LayerwiseModel)

            def check(done: int, total: int) -> None:
                self.between()
                on_progress(done, total)
                has_outcomes = into.answers or (len(into.log_probs) > len(general) and not needs_answers)
                if budget.spent_s - began_s > limit_s and (has_outcomes or is_optional):
                    raise OutOfTime
                if blocks_training and peer.phase is PeerPhase.LEAVING:
                    raise _Leaving
                if blocks_training:  # rounds must not wait for the whole measurement
                    peer.boundary.run_pending()

            with contextlib.suppress(OutOfTime):
                into.measure(
                    model,
                    self.held_out.prompt_format,
                    part,
                    reward=self._reward,
                    cache_bytes=cache_bytes,
                    first_batch_rows=rows,
                    may_abort=math.isfinite(limit_s),
                    on_progress=check,
                )

        with budget.spending(what, blocks_training=blocks_training) as on_progress, contextlib.ExitStack() as stack:
            if into is self.original:
                stack.enter_context(adapters_off(model.module))
                stack.callback(self._save_original)
            if subset.answers:
                run(losses, seconds / 2)
            if self._may_generate(model, subset.answers, seconds):
                run(Subset([], subset.answers), seconds)
            run(losses, seconds)

    def _has_spare_cores(self) -> bool:
        if self._offloads_layers:  # the plan has no memory for a validation beside an offloaded step
            return False
        trainer = self._peer.trainer
        if trainer is not None and trainer.may_compile:  # tracing patches `nn.Module` for all threads
            return False
        return self._device.type == "cpu" and _has_idle_cores()

    def _save_original(self) -> None:
        original = self.original
        stored = _Baseline(
            held_out=self.held_out.digest,
            log_probs=original.log_probs,
            answers=original.answers,
            word_for_word=original.word_for_word,
        )
        with contextlib.suppress(HomeError):  # a full disk is reported with the weights
            self._peer.entry.store.baseline.write(stored.model_dump_json())

    def _free_main_bytes(self) -> float:
        used_bytes: int = psutil.Process().memory_info().rss
        return min(available_bytes(), (self._peer.config.max_memory or math.inf) - used_bytes)

    def _unplanned_bytes(self, *, blocks_training: bool) -> float:
        if self._peer.plan is None:
            return self._free_main_bytes()
        plan = self._peer.plan.memory_plan
        if self._device.type == "cpu":
            return min(self._free_main_bytes(), plan.main_limit_bytes - plan.main_bytes)
        if self.budget.is_training and not blocks_training:  # it could be the step that runs out of memory
            return plan.free_bytes(on_gpu=True)
        return max(4 * CACHE_BYTES, plan.free_bytes(on_gpu=True))  # a GPU recovers from a batch that is too large


def _has_idle_cores() -> bool:
    return 2 * torch.get_num_threads() <= usable_cores()


def model_with_states(peer: MeasuredPeer, states: Sequence[GlobalState]) -> CausalModel:
    """A model with these global weights, which shares all other tensors with the one that the peer trains."""
    model = build_skeleton(peer.run)
    for fragment, state in zip(fragments_of(peer.run, model), states, strict=True):
        tensors = peer.tensors(fragment.index)
        trained = {name: view.to(tensors[name]) for name, view in fragment_layout(fragment).views(state.weights)}
        share_tensors(model, {**tensors, **trained})
    if peer.plan and peer.plan.precision:
        peer.plan.precision.widen(model)
    return model
