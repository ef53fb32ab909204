"""Plays a story about the owner's commands with real peers.

It passes if every process ends, and the owner can export the furthest model of each run that they have not discarded.
"""

import dataclasses
import json
import shlex
import signal
import time
from collections.abc import Callable
from pathlib import Path

from everyday.command_story import CommandStory
from everyday.person import Person, StoryFailed
from everyday.play import Setting
from everyday.small_memory import memory_for_a_stage
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run, saved_runs
from swarm.peer.result.result_file import load_result
from swarm.store.models import stored_progress

ROWS = 200
WAITING_STEP_S, NIGHT_STEP_S = 1.0, 0.15
"""Pauses in a backward pass: while people type, and while a friend trains up to a given share of the run"""
RUN_OPTIONS = ("--share-text", "--set", "model.lora.base=fp32")
"""A small peer would otherwise quantize the base, and hold all of it"""
QUICK_TIMEOUT = ("--join-timeout-s", "4")


def play_commands(story: CommandStory, setting: Setting, folder: Path) -> list[int]:
    """Returns the tokens that the owner exports of each run. `folder` receives the home folders and a log of each
    person. Raises StoryFailed."""
    folder.mkdir(parents=True)
    for number, name in enumerate(("first", "more", "second")):
        rows = setting.task.train[number * ROWS : (number + 1) * ROWS]
        dataclasses.replace(setting.task, train=rows).write(folder / f"{name}.jsonl")
    people = [
        Person(name, folder, step_s=WAITING_STEP_S, patch=setting.patch, always_forks=True)
        for name in ("owner", "ada", "mailbox")
    ]
    try:
        return _CommandPlay(story, setting, people, folder).run()
    finally:
        for person in people:
            person.stop(signal.SIGKILL)


class _CommandPlay:
    def __init__(self, story: CommandStory, setting: Setting, people: list[Person], folder: Path) -> None:
        self._story, self._setting, self._folder = story, setting, folder
        self._people, (self._owner, self._ada, self._mailbox) = people, people
        self._run_id, self._is_open = "", False
        """The current run, and whether the two still have to finish it"""
        self._furthest: dict[str, int] = {}
        """Run id -> the tokens that the owner must be able to export"""
        self._options: dict[Person, list[str]] = {self._owner: ["--no-validation"], self._ada: ["--no-validation"]}

    def run(self) -> list[int]:
        story = self._story
        if story.small_peers:
            limit = memory_for_a_stage(self._setting.model, self._folder / "first.jsonl")
            for person in self._people[: story.small_peers]:
                self._options[person] += ["--max-memory", f"{limit}B"]
        if story.has_mailbox:
            self._start(self._mailbox, "peer", "--role", "rendezvous", "--mailbox", "100MB")
            self._wait(lambda: self._mailbox.last("ready", "maddrs"), "the mailbox")
            self._options[self._owner] += ["--rendezvous", *self._mailbox.last("ready", "maddrs")]
        self._begin_run(self._setting.model, "first.jsonl")
        self._pass_night()
        for command in story.commands:
            getattr(self, f"_type_{command.replace('-', '_')}")()
        self._finish_run()
        for person in self._people:
            self._stop(person)
        return [self._check_export(run_id, tokens) for run_id, tokens in self._furthest.items()]

    def _begin_run(self, model: str, rows: str) -> None:
        owner, ada, is_first = self._owner, self._ada, not self._run_id
        self._set_pace(WAITING_STEP_S)
        self._start(owner, "start", model, str(self._folder / rows), *RUN_OPTIONS)
        self._wait(lambda: owner.last("ready", "run_id"), "the owner's start")
        self._run_id, self._is_open = owner.last("ready", "run_id"), True
        if not self._story.has_group:
            self._stop(ada)
            self._start(ada, *shlex.split(owner.type("invite", "ada"))[1:])
        elif is_first:
            self._start(ada, "follow", owner.type("invite", "ada", "--group").split()[-1])
        elif not ada.is_running:
            ada.start()
        self._wait(lambda: ada.last("ready", "run_id") == self._run_id, "the friend's start")
        self._wait(lambda: owner.last("progress", "peers") == 2 and owner.share > 0, "training together")
        for person in self._people[: self._story.small_peers]:
            if any(event.get("name") == "memory" and "whole model" in event["text"] for event in person.events):
                raise StoryFailed(f"{person.name} has memory for the whole model, so the story has no stages")
        self._wait(self._has_earlier_runs, "the earlier run's delivery")

    def _has_earlier_runs(self) -> bool:
        home = self._owner.home
        stored = {run.run_id: stored_progress(RunStore.of(home, run.run_id), run).tokens for run in saved_runs(home)}
        return all(stored[run_id] >= tokens for run_id, tokens in self._furthest.items())

    def _pass_night(self) -> None:
        story, ada = self._story, self._ada
        self._stop(self._owner)
        if story.small_peers < 2:
            ada.set_pace(NIGHT_STEP_S if story.night < 1 else 0.0)
            self._wait(lambda: ada.share >= story.night if story.night < 1 else ada.last("complete", "event"), "dawn")
            ada.set_pace(WAITING_STEP_S)
        if not story.friend_is_online:
            self._stop(ada)
        self._note_progress()

    def _finish_run(self) -> None:
        """Both are online until they have the same result, and the friend's peer has ended by itself."""
        owner, ada, is_resumed = self._owner, self._ada, not self._owner.is_running
        if not self._is_open:
            return
        if is_resumed:
            self._start(owner, "peer", "--stay")
            self._wait(lambda: owner.last("ready", "event"), "the owner's return")
        if not ada.is_running:
            ada.start()
        self._wait(lambda: owner.last("progress", "peers") == 2 or self._have_one_result(), "the reunion")
        self._set_pace(0.0)
        self._wait(self._have_one_result, "one result")
        self._wait(self._is_friend_idle, "the end of the friend's peer")
        if is_resumed:
            self._stop(owner)
        self._wait(lambda: not owner.is_running, "the end of the owner's peer")
        self._note_progress()
        self._is_open = False

    def _type_stop(self) -> None:
        self._owner.type("run", "stop", *QUICK_TIMEOUT)
        if self._story.small_peers == 0:  # as the command advises; a stage would wait for the friend's part
            self._start(self._owner, "peer")
            self._wait(lambda: not self._owner.is_running, "the end of the stopped run")

    def _type_set(self) -> None:
        length = self._ada.last("progress", "total_tokens") * 5 // 4
        self._owner.type("run", "set", "--total-tokens", str(length), "--learning-rate", "1e-3", *QUICK_TIMEOUT)
        self._is_open = True

    def _type_add_text(self) -> None:
        self._owner.type("run", "add-text", str(self._folder / "more.jsonl"), *QUICK_TIMEOUT)
        self._is_open = True

    def _type_export(self) -> None:
        if self._story.small_peers:  # a stage may not have the whole model before the end
            self._finish_run()
        self._owner.type("export", str(self._folder / "my-model"))

    def _type_remove(self) -> None:
        story = self._story
        if story.small_peers:
            self._finish_run()
        self._owner.type(*(["group"] if story.has_group else []), "remove", "ada", *QUICK_TIMEOUT)
        if self._is_open and not (story.friend_is_online or story.has_mailbox):
            if "ada did not answer, and may be further" not in self._owner.last_errors:
                raise StoryFailed("the owner was not told that the removed friend may be further")
            self._furthest[self._run_id] = self._owner.last("progress", "swarm_tokens") or 0
        self._ada.stop()
        self._people.remove(self._ada)  # her peer may have ended with an error
        self._is_open = False

    def _type_delete(self) -> None:
        self._owner.type("runs", "delete", self._run_id, "--yes")
        del self._furthest[self._run_id]
        if self._story.has_group and self._story.has_mailbox:
            if not self._ada.is_running:
                self._ada.start()
            following = self._ada.home / "following.json"
            self._wait(lambda: not json.loads(following.read_bytes())["letter"]["invitation"], "the withdrawal")
            self._wait(self._is_friend_idle, "the friend's departure from the deleted run")
        if any(self._mailbox.home.glob(f"mailbox/*.{self._run_id}/pieces/*")):
            raise StoryFailed("the mailbox still has the deleted run")
        self._begin_run(self._setting.model, "second.jsonl")

    def _type_next_run(self) -> None:
        if self._story.small_peers == 2:
            self._finish_run()
        self._begin_run(self._setting.model, "second.jsonl")

    def _type_continue(self) -> None:
        """The second export replaces the first one, which is also the base of its run."""
        self._type_export()
        first = (self._folder / "my-model/model.safetensors").read_bytes()
        self._begin_run(str(self._folder / "my-model"), "second.jsonl")
        self._finish_run()
        self._type_export()
        _, is_named, paths = self._owner.last_errors.partition("To get it back: mv ")
        if not is_named or Path(shlex.split(paths.splitlines()[0])[0], "model.safetensors").read_bytes() != first:
            raise StoryFailed("the replaced export is lost")

    def _check_export(self, run_id: str, furthest: int) -> int:
        summary = self._owner.type("export", str(self._folder / run_id), "--run-id", run_id, "--newest", "--json")
        if (tokens := int(json.loads(summary)["tokens"])) < furthest:
            raise StoryFailed(f"the owner exports {tokens:,} tokens of {run_id}, but {furthest:,} were trained")
        return tokens

    def _note_progress(self) -> None:
        """From the friend's events, which are independent of the owner's commands."""
        known = [self._furthest.get(self._run_id, 0)]
        if self._ada.last("ready", "run_id") == self._run_id:
            known.append(self._ada.last("progress", "swarm_tokens") or 0)
        self._furthest[self._run_id] = max(known)

    def _have_one_result(self) -> bool:
        run = saved_run(Home.open(self._owner.home, exclusive=False), self._run_id)
        owners, adas = (load_result(RunStore(self._run_folder(person)), run) for person in (self._owner, self._ada))
        return bool(owners and adas and owners.signature and owners.signature == adas.signature)

    def _is_friend_idle(self) -> bool:
        return not self._ada.is_running or "owner's next run" in (self._ada.last("activity", "text") or "")

    def _run_folder(self, person: Person) -> Path:
        return person.home / "runs" / self._run_id

    def _start(self, person: Person, *words: str) -> None:
        person.command = [*words, *self._options.get(person, [])]
        person.start()

    def _stop(self, person: Person) -> None:
        person.stop()
        self._check_exit_codes()

    def _set_pace(self, step_s: float) -> None:
        for person in self._people:
            person.set_pace(step_s)

    def _check_exit_codes(self) -> None:
        for person in (one for one in self._people if one.exit_code):
            raise StoryFailed(f"{person.name} ended with {person.exit_code}: {person.last('error', 'what')}")

    def _wait(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + self._setting.patience_s
        while not condition():
            self._check_exit_codes()
            if time.monotonic() > deadline:
                raise StoryFailed(f"timeout before {what}: {self._owner}; {self._ada}")
            time.sleep(0.1)
