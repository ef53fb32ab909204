"""`PeerHandle`: what `swarm.start` and `swarm.join` return."""

import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from tqdm.auto import tqdm
lazy from transformers import PreTrainedTokenizerBase

from swarm.api.process import PeerProcess
from swarm.api.rows import PathLike
from swarm.errors import SwarmError
from swarm.events import Activity, Check, Complete, Event, Progress, Ready, Validation, Warning
from swarm.home.control_socket import NotRunning, ask_peer
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host.libraries.installation import as_invitation
from swarm.host.program import print_stderr
from swarm.peer.supervision.peer_waits import await_pause
from swarm.ui.stored_run import stored_status
from swarm.units import DURATIONS, printable
lazy from swarm.export.run_export import export_adapter, export_run, has_export
lazy from swarm.inference.current_model import load_current_model
lazy from swarm.inference.global_weights import Which, from_home
lazy from swarm.inference.swarm_download import keeping_downloads
lazy from swarm.peer.invitations.invitation import invite_line, with_name

_RESTART_S = 60.0


class ProgressBar:
    """A listener for events. The bar appears with the first progress."""

    def __init__(self) -> None:
        self._bar: Any = None
        self._held_out = ""

    def __call__(self, event: Event) -> None:
        if isinstance(event, Check):
            tqdm.write(printable(f"{event.name}: {event.text}".partition("\n")[0]), file=sys.stderr)
        elif isinstance(event, Warning) and not event.is_over:
            tqdm.write(printable(f"warning: {event.text}"), file=sys.stderr)
        elif isinstance(event, Activity) and event.state in ("paused", "waiting"):
            tqdm.write(printable(f"{event.state} {event.text}"), file=sys.stderr)
        elif isinstance(event, Validation):
            self._held_out = printable(f", held out {event.score[0]} {event.score[1]:.3f} {event.verdict}".rstrip())
        elif isinstance(event, Complete):
            tqdm.write("\n".join(map(printable, event.summary)), file=sys.stderr)
        elif isinstance(event, Progress):
            self._show(event)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None

    def _show(self, now: Progress) -> None:
        tokens = min(now.swarm_tokens, now.total_tokens)
        if self._bar is None:
            layout = "{percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} tokens [{remaining}{postfix}]"
            self._bar = tqdm(total=now.total_tokens, initial=tokens, unit_scale=True, bar_format=layout)
        self._bar.total = now.total_tokens  # the owner can change it
        loss = f"loss {now.loss:.3f}" if math.isfinite(now.loss) else "no loss yet"
        score = loss if now.reward is None else f"reward {now.reward:.3f}"
        self._bar.set_postfix_str(f"peers {now.peers}, {score}{self._held_out}", refresh=False)
        self._bar.update(tokens - self._bar.n)


class PeerHandle:
    """A peer that this program has started. As a context manager, it finishes the peer on exit.

    `export`, `model` and `tokenizer` also work after the peer has ended. Methods raise `SwarmError`.

    To get one, call `swarm.start` or `swarm.join`."""

    def __init__(self, process: PeerProcess, *, progress: bool = True) -> None:
        self._process = process
        self._shows_progress = progress
        self._next_shown = 0
        self._is_complete = False
        self._tokenizer: PreTrainedTokenizerBase | None = None
        try:
            self._follow(until=_has_started)
        except BaseException:  # such as Ctrl+C: the caller gets no handle with which to end the peer
            process.finish()
            raise
        process.raise_if_failed()

    def __enter__(self) -> PeerHandle:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and not self._process.has_raised:
            self.finish()
        else:  # an error of the peer must not hide the one that is being raised, or come again after it was handled
            self._process.finish()

    def __repr__(self) -> str:
        return f"<swarm peer in {self.home}: {'running' if self.is_running else 'ended'}>"

    @property
    def home(self) -> Path:
        """The peer's home folder, which the commands take as `--home`."""
        return self._process.home

    @property
    def is_running(self) -> bool:
        return self._process.is_running

    @property
    def run_id(self) -> str:
        return self._process.ready.run_id if self._process.ready else saved_run(self._open_home(), None).run_id

    @property
    def line(self) -> str:
        """The command with which a friend joins. In a private run, each access makes an invitation for one person."""
        ready = self._process.ready
        return as_invitation(ready.join) if ready is not None and not ready.invite else self.invite()

    def invite(self, name: str | None = None, *, uses: int = 1, days: float = 7) -> str:
        """The line for `uses` friends, valid for `days`, like `swarm invite`."""
        home = self._open_home()
        until = time.time() + days * DURATIONS["d"]
        line = invite_line(home, saved_run(home, self.run_id), until=until, uses=uses, name=name or "")
        return with_name(line.command, name)

    def status(self) -> dict[str, Any]:
        """What `swarm status --json` prints, also after the peer has ended."""
        with contextlib.suppress(NotRunning):
            return self._ask("status")
        return stored_status(self._open_home(), self.run_id)

    def events(self, timeout: float | None = None) -> Iterator[Event]:
        """The peer's events (`swarm.events`): the last 10,000, and then new ones, until the peer has ended or
        `timeout` seconds have passed."""
        for _, event in self._process.events(timeout=timeout):
            yield event
        self._process.raise_if_failed()

    def pause(self, seconds: float | None = None) -> None:
        """Hand over the peer's work and free its GPU and memory, for `seconds` or until `resume`."""
        self._ask("status")
        ask_peer(self.home, "pause", seconds=seconds)
        await_pause(self.home)

    def resume(self) -> None:
        self._ask("resume")

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the run is complete or the peer has ended. Returns False if `timeout` seconds pass first.

        The peer keeps training if this call is interrupted."""
        if not self._is_complete:
            self._follow(until=lambda event: isinstance(event, Complete), timeout=timeout)
        self._process.raise_if_failed()
        return self._is_complete or not self.is_running

    def finish(self) -> None:
        """Hand over the peer's work, write a checkpoint and end the peer. The run continues on the other peers."""
        self._process.finish()
        self._process.raise_if_failed()

    def export(
        self,
        folder: PathLike,
        *,
        adapter: bool = False,
        checkpoint: Which = "auto",
        license: str | None = None,
        language: str | None = None,
    ) -> Path:
        """Write the model as a Hugging Face folder, or only its PEFT adapter, like `swarm export`.

        `checkpoint` is "newest", "best" (on held-out text), or "auto": the best one if the run is complete and has
        overfitted. `license` and `language`, such as "mit" and "en,de", are for the model card.

        With "auto", it raises `SwarmError` and writes nothing if the original model is clearly better, or if a model
        with degenerated answers would replace an export."""
        self._write_checkpoint()
        with keeping_downloads(Path(folder)):
            weights = from_home(self.home, run_id=self.run_id, with_base=not adapter, say=self._say, which=checkpoint)
            if checkpoint == "auto":
                weights.check_wanted('checkpoint="{}"', replaces=has_export(Path(folder)))
            weights = replace(weights, provenance=weights.provenance.with_choices(license, language))
            (export_adapter if adapter else export_run)(weights, Path(folder), say=print_stderr)
        return Path(folder).expanduser().resolve()

    def model(self, *, adapter: bool = False, checkpoint: Which = "auto", device: str = "cpu") -> Any:
        """A copy of the swarm's current model: a transformers model, or a `peft.PeftModel` if `adapter` is set."""
        self._write_checkpoint()
        model, self._tokenizer = load_current_model(
            self.home, run_id=self.run_id, which=checkpoint, as_peft=adapter, device=device, say=self._say
        )
        return model

    def tokenizer(self) -> PreTrainedTokenizerBase:
        """The run's tokenizer, with the chat template that the model was trained with."""
        if self._tokenizer is None:
            self.model()
        assert self._tokenizer is not None
        return self._tokenizer

    def _write_checkpoint(self) -> None:
        """This waits for a peer that is restarting. The loader asks again, and deals with a failure."""
        with contextlib.suppress(SwarmError):
            self._ask("checkpoint")

    def _ask(self, command: str) -> dict[str, Any]:
        deadline = time.monotonic() + _RESTART_S
        while self.is_running:
            with contextlib.suppress(NotRunning):  # for a moment, while its process is replaced for a pause
                return ask_peer(self.home, command)
            if time.monotonic() > deadline:
                raise SwarmError(f"the peer in {self.home} does not answer", do="see peer.log in that folder")
            time.sleep(0.1)
        raise NotRunning(f"the peer in {self.home} has ended", do="call swarm.start or swarm.join again to resume")

    def _follow(self, *, until: Callable[[Event], bool] = lambda event: False, timeout: float | None = None) -> None:
        """Show the events that have not been shown yet."""
        with contextlib.closing(ProgressBar()) as bar:
            for number, event in self._process.events(start=self._next_shown, timeout=timeout):
                self._next_shown = number + 1
                self._is_complete |= isinstance(event, Complete)
                if self._shows_progress:
                    bar(event)
                if until(event):
                    return

    def _open_home(self) -> Home:
        return Home.open(self.home, exclusive=False)

    def _say(self, text: str) -> None:
        if self._shows_progress:
            print(text, file=sys.stderr)


def _has_started(event: Event) -> bool:
    """A paused peer counts, because only its handle can resume it."""
    return isinstance(event, (Ready, Complete)) or (isinstance(event, Activity) and event.state == "paused")
