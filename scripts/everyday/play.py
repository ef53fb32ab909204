"""Plays a story with real peers, and scores the model that the owner exports."""

import contextlib
import hashlib
import json
import shlex
import signal
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from benches.public_tasks import Score, Task
from transformers import AutoModelForCausalLM, AutoTokenizer

from everyday.person import Patch, Person, StoryFailed
from everyday.story import Absence, Story

NAMES = ("owner", "ada", "bob", "cy")
WAITING_PACE = 10.0
"""Factor on the time of a step while people start their peers, which is instant in comparison with a real run"""
STALL_S = 6.0
"""An absence ends after this long without progress, as when a stage is missing"""
LOADING = threading.Lock()
"""transformers cannot load two models at once"""


@dataclass(frozen=True)
class Setting:
    model: str
    task: Task
    step_s: float
    """Pause in each backward pass"""
    patience_s: float = 180.0
    """Timeout of each wait"""
    patch: Patch = contextlib.nullcontext
    """May remove a safeguard, to show that the stories depend on it"""


@dataclass(frozen=True)
class Outcome:
    score: Score
    """Of the owner's export, on rows that no peer has seen"""
    newest_score: Score
    """Of the owner's final weights. A best checkpoint in the export would hide damage to them"""
    exports_are_equal: bool
    trained_tokens: int
    """By all peers together, including discarded work"""


def play(story: Story, setting: Setting, folder: Path) -> Outcome:
    """`folder` receives the home folders and a log of each person. Raises StoryFailed."""
    folder.mkdir(parents=True)
    setting.task.write(folder / "rows.jsonl")
    people = [Person(name, folder, step_s=setting.step_s, patch=setting.patch) for name in NAMES[: story.people]]
    try:
        _Play(story, setting, people, folder).run()
    finally:
        for person in people:
            person.thaw()
            person.stop(signal.SIGKILL)
    exports = [_export(person, folder / f"{person.name}-model") for person in people]
    score = newest_score = _score(setting.task, folder / "owner-model")
    if _export(people[0], folder / "newest-model", "--newest") != exports[0]:
        newest_score = _score(setting.task, folder / "newest-model")
    return Outcome(score, newest_score, len(set(exports)) == 1, sum(person.trained_tokens for person in people))


def _export(person: Person, out: Path, *options: str) -> str:
    """Returns the hash of the exported weights."""
    if not json.loads(person.type("export", str(out), "--json", *options))["is_complete"]:
        raise StoryFailed(f"the export of {person.name} is incomplete")
    return hashlib.sha256((out / "model.safetensors").read_bytes()).hexdigest()


def _score(task: Task, export: Path) -> Score:
    with LOADING:
        return task.score(AutoModelForCausalLM.from_pretrained(export).float(), AutoTokenizer.from_pretrained(export))


class _Play:
    def __init__(self, story: Story, setting: Setting, people: list[Person], folder: Path) -> None:
        self._story, self._setting, self._people, self._owner = story, setting, people, people[0]
        self._owner.command = ["start", setting.model, str(folder / "rows.jsonl"), "--share-text"]
        self._late = people[-1:] if story.late_join else []
        self._away: list[Person] = []

    def run(self) -> None:
        story, owner = self._story, self._owner
        owner.command += ["--fragments", "0:1"] if story.has_stages else []
        self._set_pace(WAITING_PACE)
        self._start([owner], then_train=False)
        for friend in self._people[1:]:
            line = shlex.split(owner.type("invite", friend.name))
            friend.command = line[line.index("join") :]
        if story.has_stages:
            self._people[1].command += ["--fragments", "1:2"]
            for friend in self._people[1:]:  # as with a model from the hub, which each peer can read whole
                friend.command += ["--base", self._setting.model] if Path(self._setting.model).is_dir() else []
        friends = [one for one in self._people[1:] if one not in self._late]
        if story.owner_leaves_early:
            for friend in friends:
                friend.start()
            owner.stop()
            time.sleep(STALL_S / 2)
        self._start([owner, *friends])
        for absence in story.absences:
            self._train_until(absence.start, self._present())
            if self._people[absence.person] not in self._late and not self._is_complete():
                self._play_absence(absence)
        self._train_until(1.0, self._present())
        self._meet_again()

    def _play_absence(self, absence: Absence) -> None:
        person, end = self._people[absence.person], min(1.0, absence.start + absence.length)
        self._away = [person]
        others = self._present()
        if absence.kind in ("suspend", "split"):
            person.freeze(network_only=absence.kind == "split")
        else:
            person.stop(signal.SIGKILL if absence.kind == "kill" else signal.SIGINT)
        self._train_until(end, others)
        if absence.kind == "new-address":
            person.change_address()
        if absence.kind == "shift":
            for other in others:
                other.stop()
            person.command.append("--alone")
            self._start([person])
            person.command.pop()
            self._train_until(min(end, absence.start + 0.35), [person], admits_late_friend=False)
        person.thaw()
        self._away = []
        self._start([person, *others])

    def _meet_again(self) -> None:
        """Everybody who lacks the result starts their peer. The owner does so too, for as long as one of them runs."""
        self._late, deadline = [], time.monotonic() + 2 * self._setting.patience_s
        while waiting := [one for one in self._people if one.is_running or one.exit_code != 0 or one.share < 1]:
            if time.monotonic() > deadline:
                raise StoryFailed(f"no end for {self._describe(waiting)}")
            if not self._owner.is_running:
                time.sleep(2.0)
                if any(one.is_running or one.share < 1 for one in waiting):
                    self._owner.start()
            for person in waiting:
                if not person.is_running and (person.exit_code != 0 or person.share < 1):
                    person.start()
            time.sleep(0.2)

    def _present(self) -> list[Person]:
        return [one for one in self._people if one not in self._late and one not in self._away]

    def _is_complete(self) -> bool:
        return any(one.share >= 1 for one in self._people)

    def _start(self, people: Sequence[Person], *, then_train: bool = True) -> None:
        """Start the peers that are not running, and wait until they take part. A failed command is typed again."""

        def have_joined() -> bool:
            for person in people:
                if not person.is_running and person.exit_code:
                    person.start()
            return all(one.last("ready", "event") or one.last("complete", "event") for one in people)

        self._set_pace(WAITING_PACE)
        for person in people:
            if not person.is_running:
                person.start()
        self._wait(lambda: have_joined() or self._is_complete(), "the start", people)
        if then_train:
            self._set_pace(1.0)

    def _train_until(self, share: float, people: Sequence[Person], *, admits_late_friend: bool = True) -> None:
        progress, changed_at = 0.0, time.monotonic()

        def is_over() -> bool:
            nonlocal progress, changed_at
            now = max((one.share for one in people), default=0.0)
            if self._late and admits_late_friend and now >= self._story.late_join and self._owner not in self._away:
                late, self._late = self._late, []
                self._start(late)
            if now != progress:
                progress, changed_at = now, time.monotonic()
            is_stalled = self._story.has_stages and bool(self._away) and time.monotonic() - changed_at > STALL_S
            has_arrived = now >= share and (share < 1 or any(one.last("complete", "event") for one in people))
            return has_arrived or is_stalled or not people

        self._wait(is_over, f"{share:.0%} of the run", people)

    def _wait(self, condition: Callable[[], bool], what: str, people: Sequence[Person]) -> None:
        deadline = time.monotonic() + self._setting.patience_s
        while not condition():
            if time.monotonic() > deadline:
                raise StoryFailed(f"timeout before {what}: {self._describe(people)}")
            time.sleep(0.1)

    def _set_pace(self, factor: float) -> None:
        for person in self._people:
            person.set_pace(factor * self._setting.step_s)

    def _describe(self, people: Sequence[Person]) -> str:
        return "; ".join(map(str, people))
