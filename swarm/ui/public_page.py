"""Writes the page of `swarm monitor --html`: one static file that can be published.

The page has no scripts, and the template receives only names and numbers: no addresses, ids, keys or training text. The
file also stores the points of its charts, so they continue when the monitor is restarted or run by cron.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
import time
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any, NamedTuple

import jinja2
from pydantic import TypeAdapter

from swarm.config import RunConfig
from swarm.config.describe import model_name
from swarm.errors import ConfigError
from swarm.host.home import atomic_write
from swarm.participant.stage_map import Blocks, HeldStage, format_stage
from swarm.ui.peer_summary import format_peer_count
from swarm.units import format_count, printable

MAX_SAMPLES = 500
MAX_PAGE_BYTES = 4_000_000
NAMES_PER_STAGE = 12


class Sample(NamedTuple):
    time_s: float
    tokens: int
    peers: int
    loss: float | None


class Chart(NamedTuple):
    points: str
    """The points of an SVG polyline, in a box of 100 by 100"""
    low: float
    high: float
    first_s: float
    last_s: float


_SAMPLES = TypeAdapter(list[Sample])


def check_page_path(path: Path) -> None:
    if path.is_dir():
        raise ConfigError(f"{path} is a folder", why="--html writes one file", do=f"use --html {path / 'index.html'}")
    if not path.parent.is_dir():
        raise ConfigError(f"cannot write {path}", why=f"there is no folder {path.parent}", do="create the folder")


class PublicPage:
    def __init__(self, path: Path, run: RunConfig) -> None:
        """Raises ConfigError if `path` holds anything but the page of this run."""
        self._path = path.resolve()
        self._run = run
        # The run id is the key of the peers' DHT records, so the page has only its hash.
        self._run_hash = hashlib.sha256(f"public page/{run.run_id}".encode()).hexdigest()[:16]
        self._samples = self._stored_samples()
        environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
        environment.filters.update(short=format_count, printable=printable, utc=_format_utc)
        source = resources.files("swarm.ui").joinpath("public_page.html").read_text(encoding="utf-8")
        self._template = environment.from_string(source)

    def write(self, view: Mapping[str, Any], stages: Sequence[HeldStage], blocks: Blocks) -> None:
        """Replace the file atomically. `view` is the monitor's summary. Raises HomeError."""
        tokens = view["tokens"]
        if self._samples and not all(stage.names for stage in stages):
            tokens = self._samples[-1].tokens  # the count is unknown while a fragment has no holder
        samples = downsample([*self._samples, Sample(view["time"], tokens, view["peers"], view["loss"])])
        self._samples = samples
        losses = [(sample.time_s, sample.loss) for sample in samples if sample.loss is not None]
        page = self._template.render(
            name=self._run.name,
            model=model_name(self._run),
            run_hash=self._run_hash,
            samples=_SAMPLES.dump_json(samples).decode(),
            now=samples[-1],
            peers=format_peer_count(view["peers"], view["peers_error"]),
            answering=view["answering"],
            tokens_per_s=view["tokens_per_s"],
            loss_chart=_chart(losses),
            peer_chart=_chart([(sample.time_s, sample.peers) for sample in samples], from_zero=True),
            stages=[(format_stage(stage.fragments, blocks), stage.holders(NAMES_PER_STAGE)) for stage in stages],
            contributors=[(row["name"], row["tokens"], row["share"]) for row in view["contributors"]],
        )
        atomic_write(self._path, page.encode(), mode=0o644)

    def _stored_samples(self) -> list[Sample]:
        if not self._path.exists():
            return []
        if self._path.is_file():
            with contextlib.suppress(OSError, ValueError), self._path.open(encoding="utf-8") as file:
                text = file.read(MAX_PAGE_BYTES)
                if not text:
                    return []
                if stored := re.search(f'data-run="{self._run_hash}" data-samples="([^"]*)"', text):
                    return _SAMPLES.validate_json(stored[1])
        raise ConfigError(
            f"{self._path} already exists",
            why="it cannot be read as the page of this run, so it is not replaced",
            do="choose another file for --html, or move this one",
        )


def downsample(samples: list[Sample]) -> list[Sample]:
    """Return at most `MAX_SAMPLES`, spread evenly over time, including the first and the last."""
    interval_s = 1
    while len(samples) > MAX_SAMPLES:
        last_in_interval = {sample.time_s // interval_s: sample for sample in samples[1:-1]}
        samples = [samples[0], *last_in_interval.values(), samples[-1]]
        interval_s *= 2
    return samples


def _chart(points: Sequence[tuple[float, float]], *, from_zero: bool = False) -> Chart | None:
    if len(points) < 2:
        return None
    times, values = zip(*points, strict=True)
    low = 0 if from_zero else min(values)
    first_s = min(times)
    width = max(times) - first_s or math.inf
    height = max(values) - low or math.inf
    places = (f"{100 * (at - first_s) / width:.2f},{100 - 100 * (value - low) / height:.2f}" for at, value in points)
    return Chart(" ".join(places), low, max(values), first_s, max(times))


def _format_utc(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(time_s))
