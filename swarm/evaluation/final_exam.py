"""Measures the result of a run against its original, on a peer's held-out rows."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence

import psutil

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.data.rewards.reward import Reward
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, SwarmError
from swarm.evaluation.answer_cache import cached_answers
from swarm.evaluation.comparison import Taken, compare
from swarm.evaluation.exam import Outcome, answer_limit, held_out_windows, make_exam, read_outcome, take_exam
from swarm.evaluation.post_training_sets import prompts_to_measure
from swarm.evaluation.questions import held_out_examples
from swarm.evaluation.stored_outcomes import StoredModel
from swarm.evaluation.validation_set import validation_sequences
from swarm.host.device import available_bytes, choose_device
from swarm.host.home import atomic_write
from swarm.inference.local_model import LocalModel
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.model.architecture import architecture
from swarm.model.fragments import fragments_of
from swarm.model.lora import adapters_off
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import build_skeleton, share_tensors
from swarm.participant.participant import Participant
from swarm.train.holding.base_cache import BaseCache
from swarm.train.storage.scorecard import Scorecard

BASELINE_FILE = "baseline.json"
MOST_ROWS, FEWEST_TOKENS, MOST_TOKENS, RUN_SHARE = 512, 4_096, 65_536, 0.05
"""The chats of the exam have this share of the run's tokens, within these bounds"""
EXAM_S = 900.0


class OutOfTime(SwarmError):
    """The exam takes too long on this machine."""


class FinalExam:
    def __init__(self, peer: Participant) -> None:
        """Raises SwarmError if this peer has no held-out text."""
        self._peer, run, files, cache = peer, peer.run, peer.entry.files, peer.home.path / "cache"
        vocabulary = architecture(run).get_text_config().vocab_size
        tokenizer = load_tokenizer(run, rows=vocabulary, base=peer.entry.base_folder)
        self._format, max_tokens = prompt_format_of_run(run, tokenizer, vocabulary), answer_limit(run)
        most = MOST_ROWS if max_tokens is None else prompts_to_measure(run)
        windows = held_out_windows(
            run, tokenizer, vocabulary=vocabulary, sequences=validation_sequences(run), files=files, cache=cache
        )
        self._exam = make_exam(
            held_out_examples(run, most=most, files=files, cache=cache),
            windows,
            tokenizer,
            max_tokens=max_tokens,
            length=run.train.sequence_length,
            is_scored=max_tokens is not None,
            tokens=min(MOST_TOKENS, max(FEWEST_TOKENS, RUN_SHARE * run.train.total_tokens)),
        )
        if not (self._exam.questions or windows):
            raise ConfigError("none of the text on this machine is held out")
        if max_tokens is not None and peer.reward is None:
            raise ConfigError("this peer has not loaded the run's reward")
        self._baseline, self._deadline = peer.entry.folder / BASELINE_FILE, math.inf

    def keep_baseline(self, model: CausalModel, between: Callable[[], None]) -> None:
        """Store the outcome of the untrained `model`. Raises SwarmError."""
        if read_outcome(self._baseline, self._exam) is None:
            atomic_write(self._baseline, self._take(model, between).model_dump_json().encode())

    def measure(self, states: Sequence[GlobalState]) -> Scorecard:
        """Training must have ended. Raises SwarmError."""
        peer, exam, plan = self._peer, self._exam, self._peer.plan
        self._deadline = time.monotonic() + EXAM_S
        before, has_adapters = read_outcome(self._baseline, exam), peer.run.model.lora is not None
        is_held = plan is not None and plan.planner.validates and all(map(peer.tensors, range(peer.run.fragments)))
        stored = StoredModel(
            peer.run,
            states,
            peer.entry.base_folder,
            choose_device(peer.config.device, peer.config.threads)[0],
            BaseCache(peer.home.path, writable=False, say=lambda text: None),
        )
        used_bytes = psutil.Process().memory_info().rss
        free_bytes = min(available_bytes(), (peer.config.max_memory or math.inf) - used_bytes)
        if is_held and (has_adapters or before is not None or not stored.fits(free_bytes)):
            model = model_with_states(peer, states)
            with cached_answers(peer.entry.folder, (state.digest for state in states)):
                after = self._take(model, self._check_time)
            if has_adapters and before is None:
                with contextlib.suppress(OutOfTime), adapters_off(model):
                    before = self._take(model, self._check_time)
        else:
            before, after = stored.outcomes(
                exam, lambda model: self._take(model, self._check_time), free_bytes=free_bytes, between=self._check_time
            )
        return compare(None if before is None else Taken(exam, before), Taken(exam, after))

    def _take(self, model: CausalModel, between: Callable[[], None]) -> Outcome:
        with contextlib.ExitStack() as stack:
            source = self._peer.reward
            reward = None if source is None else stack.enter_context(contextlib.closing(Reward(source)))
            return take_exam(self._exam, LocalModel(model), self._format, reward=reward, between=between)

    def _check_time(self) -> None:
        if time.monotonic() > self._deadline:
            raise OutOfTime(f"that takes more than {EXAM_S / 60:.0f} minutes here")


def model_with_states(peer: Participant, states: Sequence[GlobalState]) -> CausalModel:
    """A model with these global weights, which shares all other tensors with the one that the peer trains."""
    model = build_skeleton(peer.run)
    for fragment, state in zip(fragments_of(peer.run, model), states, strict=True):
        tensors = peer.tensors(fragment.index)
        trained = {name: view.to(tensors[name]) for name, view in fragment_layout(fragment).views(state.weights)}
        share_tensors(model, {**tensors, **trained})
    return model
