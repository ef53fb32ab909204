"""Peers with different texts in the simulation. The owner's amendments and the pacers' reports arrive at once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from benches.public_tasks import Pair, Task
from benches.simulation import PeerPlan, Simulation, Trainer
from benches.tuning.speed_up import LINE, TOKENS_PER_S

from swarm.averaging.state.control import Changes, RunText, sign_amendment
from swarm.averaging.texts.pacer import TextPacer
from swarm.averaging.texts.plan import TextPlan, replan
from swarm.config import AccessConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.sources.text_size import measure_text
from swarm.data.stream.shared_stream import SharedStream, TextRows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.model.base.cpu_panels import has_panel_kernel
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.settings import choose_settings
from swarm.participant.text.training_text import vocabulary_of
from swarm.train.holding.base_placement import add_base_panels
from swarm.train.holding.held_model import build_held_model

ABSENCE_S = 30.0


@dataclass(frozen=True)
class Person:
    rows: list[Pair]
    speed: float = 1.0
    joins_at: float = 0.0
    """share of the run, as long as it is at that moment"""


class Friends(Simulation):
    def __init__(self, model: str, people: Sequence[Person], folder: Path, *, share_text: bool, seed: int) -> None:
        files = [folder / f"rows-{number}.jsonl" for number in range(len(people))]
        for person, file in zip(people, files, strict=True):
            Task(person.rows, []).write(file)
        run, _ = choose_settings(choose_text(str(files[0])), model, lora=True, chat=False)
        run = replace(run, seed=seed, share_text=share_text, access=AccessConfig(join="invite"))
        self.tokenizer, held = load_tokenizer(run, rows=vocabulary_of(run)), build_held_model(run)
        if has_panel_kernel():
            add_base_panels(held.model)
        self._texts = {f"peer-{number}": self._read(run, file, number) for number, file in enumerate(files)}
        self._plan, self._pacers = TextPlan([], run.train.total_tokens), dict[str, TextPacer]()
        self._absent: set[str] = set()
        step_s = run.train.sequence_length * run.train.batch_sequences / TOKENS_PER_S["cpu"]
        plans = [PeerPlan(step_s / person.speed, person.joins_at) for person in people]
        super().__init__(held, self._texts["peer-0"][1], plans, LINE)

    def leave(self, number: int) -> None:
        self._absent.add(f"peer-{number}")
        self.trainers[number].averager.leaving = True

    def wait(self) -> None:
        self.run_until(1, deadline_s=self.now_s + ABSENCE_S)

    def resume(self, number: int) -> None:
        self._absent.remove(f"peer-{number}")
        self.trainers[number].averager.leaving = False

    def admit_latecomers(self) -> None:
        """Continue a complete run for the people who have not joined."""
        self.plans = [replace(plan, joins_at=0.0) for plan in self.plans]

    def stop(self) -> None:
        self.wait()

    def model(self, number: int = 0) -> Any:
        """All peers have the same one."""
        return super().model()

    def _read(self, run: RunConfig, file: Path, number: int) -> tuple[RunText, TextRows]:
        run = run.with_sources({name: replace(one, files=[str(file)]) for name, one in run.named_sources().items()})
        store = ChunkStore.open(chunks := file.with_suffix(""), write_shared_text(run, chunks))
        size = 0 if run.share_text and number == 0 else file.stat().st_size
        tokens = measure_text(run, self.tokenizer, LocalFiles()).tokens
        text = RunText(holder=f"peer-{number}", name="", tokens=tokens, num_bytes=size)
        return text, TextRows(run, store, self.tokenizer, vocabulary=vocabulary_of(run))

    def open_stream(self, trainer: Trainer, **options: Any) -> SharedStream:
        name = trainer.name
        text, rows = self._texts[name]
        tokens = min(state.tokens for state in self.states)
        if self._plan.texts:
            self._plan = replan(self.run, self._plan, [*self._plan.texts, text], tokens=tokens)
        else:
            self._plan.texts.append(text)
        changes = Changes(number=len(self._plan.texts), total_tokens=self._plan.total_tokens)
        amendment = sign_amendment(self.keys[0], self.run, changes, [])
        for one in [*self.trainers.values(), trainer]:
            one.averager.amendment_exchange.take(amendment)
        trainer.averager.take_turn = partial(self._take_turn, name)
        pacer = self._pacers[name] = TextPacer(self.run)
        pacer.own = None if text.is_shared else text
        if not self.run.share_text:
            return SharedStream(rows, reader=name)
        stream = super().open_stream(trainer, own=None if text.is_shared else rows)
        stream.reads_own = pacer.reads_own
        return stream

    def _take_turn(self, name: str) -> bool:
        pacer = self._pacers[name]
        reports = {other: one.report() for other, one in self._pacers.items() if other != name}
        pacer.update(self._plan.texts, reports, self._absent)
        if name in self._absent or not pacer.take_turn():
            return False
        pacer.count(self.run.train.step_tokens)
        return True
