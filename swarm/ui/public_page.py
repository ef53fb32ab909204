"""Writes the page of `swarm monitor --html`: one static file that can be published.

The page has no scripts, and the template receives only names and numbers: no addresses, ids, keys or training text. The
file also stores its charts and figures, so they outlast the peers, and a monitor that is restarted or run by cron.
"""

import base64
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

from swarm.checkpoint.scores.scorecard import ContributorShare
from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.host.files import atomic_write
from swarm.host.system import shell_word
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Strict
from swarm.peer.reports.model_size import describe_model
from swarm.peer.reports.stage_map import Blocks, HeldStage, format_stage
from swarm.ui.curve_start import curve_start
from swarm.ui.peer_summary import format_peer_count
from swarm.ui.run_overview import RunOverview
from swarm.units import format_count, format_time_left, printable

MAX_SAMPLES = 500
MAX_PAGE_BYTES = 4_000_000
NAMES_PER_STAGE = 12


class ChartPoint(NamedTuple):
    time_s: float
    tokens: int
    peers: int
    loss: float | None


class Chart(NamedTuple):
    points: str
    """The points of an SVG polyline, in a box of 100 by 100"""
    low: float
    high: float
    first: float
    last: float


class _Figures(Strict):
    """What the page shows when no peer tells it."""

    overview: RunOverview = RunOverview()
    contributors: list[ContributorShare] = []
    """The contributors, with hashes in place of peer ids"""


_SAMPLES = TypeAdapter(list[ChartPoint])


def prepare_page_path(path: Path) -> None:
    if path.is_dir():
        do = f"use --html {shell_word(path / 'index.html')}"
        raise ConfigError(f"{path} is a folder", why="--html writes one file", do=do)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        why = f"the folder {path.parent} cannot be created: {error.strerror}"
        raise ConfigError(f"cannot write {path}", why=why, do="choose another folder") from None


class PublicPage:
    """Writes the public page of a run to a file.

    The constructor raises ConfigError if `path` holds anything but the page of this run."""

    def __init__(self, path: Path, run: RunConfig) -> None:
        self._path = path.resolve()
        self._run = run
        # The run id is the key of the peers' DHT records, so the page has only its hash.
        self._run_hash = _hashed(run.run_id)
        self._samples, self._figures = self._read()
        environment = jinja2.Environment(autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
        environment.filters.update(short=format_count, printable=printable, utc=_format_utc, duration=format_time_left)
        source = resources.files("swarm.ui").joinpath("public_page.html").read_text(encoding="utf-8")
        self._template = environment.from_string(source)

    def write(
        self, view: Mapping[str, Any], stages: Sequence[HeldStage], blocks: Blocks, overview: RunOverview | None = None
    ) -> None:
        """Replace the file atomically. `view` is the monitor's summary. Raises HomeError."""
        tokens = view["tokens"]
        if self._samples and not all(stage.names for stage in stages):
            tokens = max(tokens, self._samples[-1].tokens)  # the count is unknown while a fragment has no holder
        now = ChartPoint(view["time"], tokens, view["peers"], view["loss"])
        is_over = self._figures.overview.is_complete and any(one.tokens == tokens for one in self._samples[-1:])
        if not is_over:  # otherwise the time after the end would crowd the run out of its charts
            self._samples = downsample([*self._samples, now])
        samples = self._samples
        losses = [(sample.time_s, sample.loss) for sample in samples if sample.loss is not None]
        contributors = self._contributors(view["contributors"])
        if overview is not None and overview.tokens < tokens and not view["answering"]:
            overview = None  # it is from a home folder that has missed later rounds
            contributors = max(self._figures.contributors, contributors, key=_total_tokens)
        figures = _Figures(overview=self._completed(overview), contributors=contributors)
        self._figures = figures
        curve = figures.overview.curve
        page = self._template.render(
            name=self._run.name,
            model=describe_model(self._run, figures.overview.parameters),
            run_hash=self._run_hash,
            samples=_SAMPLES.dump_json(samples).decode(),
            figures=base64.b64encode(figures.model_dump_json().encode()).decode(),
            now=now,
            overview=figures.overview,
            last_loss=losses[-1][1] if losses else None,
            peers=format_peer_count(view["peers"], view["peers_error"]),
            answering=view["answering"],
            tokens_per_s=view["tokens_per_s"],
            loss_chart=_chart(losses[curve_start(losses) :]),
            held_out_chart=_chart(curve[curve_start(curve) :]),
            peer_chart=_chart([(sample.time_s, sample.peers) for sample in samples], from_zero=True),
            stages=[(format_stage(stage.fragments, blocks), stage.holders(NAMES_PER_STAGE)) for stage in stages],
            contributors=[(one.name, one.tokens, one.share) for one in figures.contributors],
        )
        atomic_write(self._path, page.encode(), mode=0o644)

    def _completed(self, overview: RunOverview | None) -> RunOverview:
        """The overview without ids, and with earlier figures in place of those that it lacks."""
        earlier = self._figures.overview
        if overview is None:
            return earlier.model_copy(update={"seconds_left": None})
        keys = ("total_tokens", "parameters", "held_out_loss", "bits_per_byte", "curve")
        known = {key: getattr(overview, key) or getattr(earlier, key) for key in keys}
        return overview.model_copy(update={**known, "contributors": []})

    def _contributors(self, rows: Sequence[Mapping[str, Any]]) -> list[ContributorShare]:
        names = {one.peer_id: one.name for one in self._figures.contributors}
        found = []
        for row in rows:
            key = _hashed(f"{self._run.run_id}/{row['peer_id']}")
            is_unnamed = row["peer_id"] and row["name"] == friendly_name(row["peer_id"])
            name = names.get(key, row["name"]) if is_unnamed else row["name"]
            found.append(ContributorShare(peer_id=key, name=name, tokens=row["tokens"], share=row["share"]))
        return found or self._figures.contributors

    def _read(self) -> tuple[list[ChartPoint], _Figures]:
        if not self._path.exists():
            return [], _Figures()
        if self._path.is_file():
            with contextlib.suppress(OSError, ValueError), self._path.open(encoding="utf-8") as file:
                text = file.read(MAX_PAGE_BYTES)
                if not text:
                    return [], _Figures()
                if stored := re.search(f'data-run="{self._run_hash}" data-samples="([^"]*)"', text):
                    encoded = re.search('<template id="figures">([^<]*)', text)
                    figures = _Figures.model_validate_json(base64.b64decode(encoded[1])) if encoded else _Figures()
                    return _SAMPLES.validate_json(stored[1]), figures
        raise ConfigError(
            f"{self._path} already exists",
            why="it cannot be read as the page of this run, so it is not replaced",
            do="choose another file for --html, or move this one",
        )


def downsample(samples: list[ChartPoint]) -> list[ChartPoint]:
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
    positions, values = zip(*points, strict=True)
    low = 0 if from_zero else min(values)
    first = min(positions)
    width = max(positions) - first or math.inf
    height = max(values) - low or math.inf
    places = (f"{100 * (at - first) / width:.2f},{100 - 100 * (value - low) / height:.2f}" for at, value in points)
    return Chart(" ".join(places), low, max(values), first, max(positions))


def _total_tokens(contributors: Sequence[ContributorShare]) -> int:
    return sum(one.tokens for one in contributors)


def _hashed(text: str) -> str:
    return hashlib.sha256(f"public page/{text}".encode()).hexdigest()[:16]


def _format_utc(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(time_s))
