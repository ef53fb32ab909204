"""`--report-to`: a peer's metrics in TensorBoard or Weights & Biases, written with their own libraries.

The x-axis is the number of tokens that the whole swarm has trained, so the curves of all peers of a run line up.
"""

import contextlib
import dataclasses
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from swarm.config import RunConfig
from swarm.errors import ConfigError, one_line
from swarm.events import Event, Progress, Validation
from swarm.home.run_store import RunStore
from swarm.host.libraries.installation import require
from swarm.host.system import shell_word

_WANDB_HINT = "run `wandb login`, or set WANDB_MODE=offline"


class Tracker(Protocol):
    location: str
    """Where the user finds the metrics"""

    def log(self, metrics: dict[str, float], tokens: int) -> None: ...
    def close(self) -> None: ...


class TensorBoardTracker:
    def __init__(self, run: RunConfig, store: RunStore, peer_id: str) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._writer = SummaryWriter(store.tensorboard, flush_secs=10)  # type: ignore[no-untyped-call]
        self.location = f"tensorboard --logdir {shell_word(store.tensorboard)}"

    def log(self, metrics: dict[str, float], tokens: int) -> None:
        for name, value in metrics.items():
            self._writer.add_scalar(name, value, tokens)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        self._writer.close()  # type: ignore[no-untyped-call]


class WandbTracker:
    """One W&B run for each peer, continued after a restart, and grouped by the id of the swarm's run."""

    def __init__(self, run: RunConfig, store: RunStore, peer_id: str) -> None:
        for name in ("WANDB_CACHE_DIR", "WANDB_DATA_DIR"):  # a peer writes only to its home folder (I7)
            os.environ.setdefault(name, str(store.wandb))
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        import wandb

        settings = wandb.Settings(console="off", silent=True, disable_git=True, save_code=False, x_disable_meta=True)
        self._run = wandb.init(  # without metadata, because the command line can contain a ticket
            project=os.environ.get("WANDB_PROJECT", "swarm"),
            group=run.run_id,
            id=f"{run.run_id}-{peer_id[-8:]}",
            resume="allow",
            dir=store.folder,
            config=dataclasses.asdict(run.train),
            settings=settings,
        )
        self._run.define_metric("*", step_metric="tokens")
        self.location = self._run.url or f"offline, in {store.wandb}"

    def log(self, metrics: dict[str, float], tokens: int) -> None:
        self._run.log({**metrics, "tokens": tokens})

    def close(self) -> None:
        self._run.finish()


_TRACKERS: dict[str, Callable[[RunConfig, RunStore, str], Tracker]] = {
    "tensorboard": TensorBoardTracker,
    "wandb": WandbTracker,
}


def check_trackers(names: list[str]) -> None:
    """Raise ConfigError if a tracker's package is missing, or if wandb would stop the start to ask for a key."""
    for name in names:
        require(name, f"--report-to {name}")
    if "wandb" in names and not _is_wandb_set_up():
        raise ConfigError("--report-to wandb needs an account", why="no API key was found", do=_WANDB_HINT)


def _is_wandb_set_up() -> bool:
    if os.environ.get("WANDB_API_KEY") or os.environ.get("WANDB_IDENTITY_TOKEN_FILE"):
        return True
    logins = Path(os.environ.get("NETRC", "~/.netrc")).expanduser()  # where `wandb login` stores the key
    return os.environ.get("WANDB_MODE", "online") != "online" or logins.is_file()


def open_tracker(name: str, run: RunConfig, store: RunStore, peer_id: str) -> Tracker:
    """Start a tracker by its name. Raises ConfigError."""
    try:
        return _TRACKERS[name](run, store, peer_id)
    except Exception as error:  # the libraries have no common base class
        do = _WANDB_HINT if name == "wandb" else f"install {name} again"
        raise ConfigError(f"--report-to {name} cannot start", why=one_line(error), do=do) from error


class TrackerView:
    """A view for `ViewThread`, so that a slow tracker never delays training. Its first error ends the reports."""

    def __init__(self, name: str, tracker: Tracker, warn: Callable[[str], None]) -> None:
        self._name = name
        self._tracker = tracker
        self._warn = warn
        self._has_failed = False

    def show(self, event: Event, now: float) -> None:
        metrics, tokens = metrics_of(event)
        if metrics and not self._has_failed:
            try:
                self._tracker.log(metrics, tokens)
            except Exception as error:
                self._has_failed = True
                self._warn(f"no more metrics are written to {self._name}: {one_line(error)}; training continues")

    def idle(self) -> None:
        pass

    def close(self) -> None:
        with contextlib.suppress(Exception):  # the peer must still leave cleanly
            self._tracker.close()


def metrics_of(event: Event) -> tuple[dict[str, float], int]:
    """The finite metrics in an event, named as in transformers' Trainer, and the swarm's tokens at that time."""
    metrics: dict[str, float | None]
    if isinstance(event, Progress):
        tokens = max(event.trained_tokens, event.swarm_tokens)
        metrics = {
            "train/loss": event.loss,
            "train/learning_rate": event.learning_rate,
            "train/tokens_per_second": event.tokens_per_s,
            "swarm/peers": event.peers,
            "swarm/bytes_sent": event.bytes_sent,
            "swarm/bytes_received": event.bytes_received,
            "train/reward": event.reward,
        }
    elif isinstance(event, Validation):
        tokens = event.swarm_tokens
        accuracy = event.right / event.questions if event.questions else None
        metrics = {"eval/loss": event.loss, "eval/accuracy": accuracy, "eval/reward": event.reward}
        metrics["eval/bits_per_byte"] = event.bits_per_byte
        metrics["eval/general_text_loss"] = event.general_loss
        metrics |= {f"eval/{source}_loss": loss for source, loss in event.source_losses.items()}
    else:
        return {}, 0
    return {name: value for name, value in metrics.items() if value is not None and math.isfinite(value)}, tokens
