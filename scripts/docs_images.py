#!/usr/bin/env python3
"""Makes the pictures of the manual in docs/images/. Needs matplotlib, and Chromium and playwright for the page.

scripts/docs_images.py round                the messages of one round
scripts/docs_images.py kill [--demo HOME]   loss and tokens around a kill, from the events of `swarm demo --home HOME`
scripts/docs_images.py speed-up RESULT      score against time, from the JSON file of `scripts/bench.py speed-up`
scripts/docs_images.py page --data DATA     the page of a real peer, during a fine-tune on banking77 with a friend
"""

import argparse
import io
import itertools
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

IMAGES = Path(__file__).resolve().parents[1] / "docs" / "images"
MODEL = "EleutherAI/pythia-14m"
PAGE_ROWS, PAGE_AT_SHARE, PAGE_TIMEOUT_S = 1000, 0.6, 600.0
KILL_EVENTS = IMAGES / "kill.jsonl"
"""The events of the run that README shows"""
BLUE, ORANGE, GRAY = "#1f6fb2", "#c8580a", "#555555"

PEERS = ("Peer A\nopener, reducer of part 1", "Peer B\nreducer of part 2", "Peer C\nreducer of part 3")
FROM_OPENER = ((0, 1), (0, 2))
ALL_TO_ALL = ((0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1))
ROUND = (
    ("1. Proposal", "The opener names the members\nand the reducer of each part", FROM_OPENER, GRAY),
    ("2. Contributions", "Each member quantizes its drift,\nand sends each part to its reducer", ALL_TO_ALL, BLUE),
    ("3. Results", "Each reducer checks and averages\nits part, and sends it to all", ALL_TO_ALL, ORANGE),
    ("4. Commit", "The opener signs the results' hashes,\nand all apply the same outer step", FROM_OPENER, GRAY),
)
"""Title, explanation, (sender, receiver) pairs and color of each step in swarm/averaging/round/protocol.py"""


def draw_round() -> bytes:
    axes = _axes(height=4.0)
    for column, peer in enumerate(PEERS):
        axes.plot([column, column], [-0.1, len(ROUND)], color="#cccccc", linewidth=4, zorder=0)
        axes.text(column, -0.2, peer, ha="center", va="bottom", fontsize=9)
    for row, (title, explanation, messages, color) in enumerate(ROUND):
        axes.text(-1.75, row + 0.25, title, weight="bold", color=color)
        axes.text(-1.75, row + 0.35, explanation, va="top", fontsize=9)
        for sender, receiver in messages:
            arrow = {"arrowstyle": "-|>", "color": color}
            axes.annotate("", (receiver, row + 0.85), (sender, row + 0.1), arrowprops=arrow)
    axes.text(1, len(ROUND) + 0.15, "All peers keep training during the round", ha="center", va="top", style="italic")
    axes.set(xlim=(-1.8, 2.45), ylim=(len(ROUND) + 0.4, -0.7))
    axes.axis("off")
    return _png(axes)


def record_demo(home: Path) -> None:
    """Copies the time of the kill, and the progress of one survivor, from the peers' journals to KILL_EVENTS."""
    files = sorted(home.glob("peer-*/runs/*/events.jsonl"))
    journals = [[json.loads(line) for line in file.read_text().splitlines()] for file in files]
    survivors = [events for events in journals if any(event["event"] == "left" for event in events)]
    victims = [events for events in journals if events not in survivors]
    if len(victims) != 1 or not survivors:
        raise SystemExit(f"{home} is not the folder of a demo in which one peer was killed")
    keys = ("time", "event", "loss", "trained_tokens")
    reports = [{key: event[key] for key in keys} for event in survivors[0] if event["event"] == "progress"]
    kill = {"time": victims[0][-1]["time"], "event": "killed"}
    KILL_EVENTS.write_text("".join(json.dumps(event) + "\n" for event in [kill, *reports]))


def draw_kill(demo: Path | None) -> bytes:
    """Draws the loss and the tokens of KILL_EVENTS, which are first replaced by those of a `demo`."""
    if demo is not None:
        record_demo(demo)
    kill, *reports = map(json.loads, KILL_EVENTS.read_text().splitlines())
    began = reports[0]["time"]
    seconds = [event["time"] - began for event in reports]
    left = _axes(height=2.8)
    right = left.twinx()
    left.plot(seconds, [event["loss"] for event in reports], color=BLUE)
    left.set_ylabel("Training loss, nats per byte", color=BLUE)
    right.plot(seconds, [event["trained_tokens"] / 1000 for event in reports], color=GRAY)
    right.set_ylabel("Thousands of tokens trained", color=GRAY)
    right.set_ylim(bottom=0)
    left.axvline(kill["time"] - began, color=ORANGE, linestyle="--")
    label = "One of three peers is killed,\nand the others take over its layers"
    place = {"xycoords": ("data", "axes fraction"), "textcoords": "offset points", "va": "top"}
    left.annotate(label, (kill["time"] - began, 1), (6, -6), color=ORANGE, **place)
    left.set(xlabel="Seconds", xlim=(0, seconds[-1]))
    return _png(left)


def draw_speed_up(result: Path) -> bytes:
    """Draws the baseline, and two sizes of swarm on up to three connections. Each curve is the mean of its seeds."""
    from benches.tuning.speed_up import mean_curve

    axes, curves = _axes(height=3.4), json.loads(result.read_text())["result"]["curves"]
    colors, styles = iter((GRAY, BLUE, ORANGE)), {}
    for name, seeds in curves.items():
        peers, _, line = name.partition(", ")
        if peers not in styles:
            styles[peers] = zip(itertools.repeat(next(colors)), ("-", "--", ":"))
        (color, style), curve = next(styles[peers]), mean_curve(seeds)
        label = f"{peers} peers, {line}".replace("of 1 steps", "of 1 step") if line else "One tuned process"
        seconds, scores = ([point[key] for point in curve] for key in ("seconds", "right"))
        axes.plot(seconds, scores, style, color=color, marker="o", markersize=3, label=label)
    axes.set(xlabel="Seconds on the simulated clock; each curve shows the second half of its run", xlim=0)
    axes.set(ylabel="% right on 1,000 test rows")
    axes.figure.legend(loc="outside right center", frameon=False, fontsize=9)
    axes.spines[["top", "right"]].set_visible(False)
    return _png(axes)


def photograph_page(data: Path) -> bytes:
    """Trains with two real peers on this machine, and returns a screenshot of the first one's page."""
    from benches.public_tasks import Task, banking77, task_folder
    from playwright.sync_api import sync_playwright

    from swarm.cli.support.local_swarm import LocalPeer, LocalSwarm

    links: list[str] = []

    def on_event(peer: LocalPeer, event: dict[str, Any]) -> None:
        if event["event"] == "check" and event["name"] == "page":
            links.append(event["text"].split()[0])

    def is_far_enough() -> bool:
        return owner.last("validation", "swarm_tokens") >= PAGE_AT_SHARE * owner.last("progress", "total_tokens", 1)

    task = banking77(task_folder(data, "banking77"))
    with tempfile.TemporaryDirectory() as name, LocalSwarm(Path(name), folder=Path(name), on_event=on_event) as swarm:
        Task(task.train[:PAGE_ROWS], task.test).write(Path(name) / "banking77.jsonl")
        owner = swarm.start_peer(
            "--new-swarm",
            "--model",
            MODEL,
            "--data",
            "banking77.jsonl",
            "--lora",
            "--share-text",
            "--name",
            "desktop",
            "--page",
            "on",
            "--mdns",
            "off",
        )
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=PAGE_TIMEOUT_S, what="the first peer to start")
        swarm.start_peer("--initial-peers", *owner.last("ready", "maddrs"), "--name", "laptop", "--mdns", "off")
        swarm.wait_for(is_far_enough, timeout_s=PAGE_TIMEOUT_S, what="a validation late in the run")
        with sync_playwright() as playwright:
            only_here = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=[only_here])
            tab = browser.new_page(viewport={"width": 1100, "height": 528})  # ends above the rows of the data set
            tab.goto(links[0])
            tab.locator("#held").wait_for()
            return tab.screenshot()


def _axes(*, height: float) -> Any:
    from matplotlib.figure import Figure

    return Figure(figsize=(8, height), dpi=110, layout="constrained").subplots()


def _png(axes: Any) -> bytes:
    file = io.BytesIO()
    axes.figure.savefig(file, format="png")
    return file.getvalue()


def save(name: str, png: bytes) -> None:
    """A palette makes the file about a third as large."""
    from PIL import Image

    path = IMAGES / f"{name}.png"
    Image.open(io.BytesIO(png)).convert("RGB").quantize(256).save(path, optimize=True)
    print(f"wrote {path} ({path.stat().st_size // 1000} kB)")


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    pictures = parser.add_subparsers(dest="picture", required=True)
    pictures.add_parser("round").set_defaults(make=lambda options: draw_round())
    kill = pictures.add_parser("kill")
    kill.add_argument(
        "--demo", type=Path, metavar="HOME", help="folder of a finished demo (default: the stored events)"
    )
    kill.set_defaults(make=lambda options: draw_kill(options.demo))
    speed_up = pictures.add_parser("speed-up")
    speed_up.add_argument("result", type=Path, help="written by scripts/bench.py speed-up")
    speed_up.set_defaults(make=lambda options: draw_speed_up(options.result))
    page = pictures.add_parser("page")
    page.add_argument("--data", type=Path, required=True, help="folder with the public data sets (docs/benchmarks.md)")
    page.set_defaults(make=lambda options: photograph_page(options.data))
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    save(options.picture, options.make(options))
    return 0


if __name__ == "__main__":
    sys.exit(main())
