"""The public page shows names as text, continues its charts, and replaces no other file."""

import base64
import html
import re
from dataclasses import replace
from itertools import pairwise

import pytest

from swarm.checkpoint.scores.scorecard import ContributorShare
from swarm.cli import monitor
from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.host.presets import run_file
from swarm.network.wire.records import Status, Tip
from swarm.observer import Seen
from swarm.ui.curve_start import curve_start
from swarm.ui.public_page import MAX_SAMPLES, ChartPoint, PublicPage, downsample, prepare_page_path
from swarm.ui.run_overview import RunOverview
from swarm.units import printable

RUN = load_run(run_file("gpt-jt-small"))
HOSTILE_NAMES = [
    "<img src=x onerror=document.write(1)>",
    "</table><script>alert(1)</script><!--",
    '" data-samples="[]" onclick="x',
    "<a href=javascript:alert(1)>ada</a>",
    "{{ 7 * 7 }}{% raw %}&lt;",
    "\u202eada\x1b[2J\x00\n",
    "Z" + "\u0351" * 39,
    "W" * 40,
]


def write_page(path, names=("ada", "bob"), *, time_s=0.0, loss=2.5, run=RUN, overview=None):
    """Write the page as a new monitor would, for peers that hold the two halves of the model in turn."""
    tip = Tip(version=3, digest="a" * 64, tokens=96_000)
    seen = []
    for number, name in enumerate(names):
        tips = [tip if index // 2 == number % 2 else None for index in range(4)]
        status = Status(run_id=run.run_id, name=name, role="trainer", tips=tips, loss=loss)
        seen.append(Seen(f"id-{number}", status, 0.0, True))
    credit = {"id-0": 1000, "id-1": 1000} if seen else {}
    view = monitor.summary(run.run_id, seen, num_fragments=4, credit=credit, overview=overview)
    PublicPage(path, run).write(view | {"time": time_s}, monitor.stages_of(seen, 4), list(pairwise(range(5))), overview)
    return path.read_text(encoding="utf-8")


def text_of(page):
    return " ".join(re.sub("<[^>]*>", " ", page).split())


def test_page_shows_the_run_and_is_readable_by_a_web_server(tmp_path):
    text = text_of(write_page(tmp_path / "page"))
    for part in ("Training gptj", "Peers 2", "loss 2.500", "trained 96k", "layers 3-4 bob", "ada 1k 50.0 %"):
        assert part in text
    assert (tmp_path / "page").stat().st_mode & 0o777 == 0o644


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", HOSTILE_NAMES, ids=range(len(HOSTILE_NAMES)))
def test_name_stays_text(tmp_path, name):
    page = write_page(tmp_path / "hostile", [name, "bob"])
    assert re.findall("<[^>]*>", page) == re.findall("<[^>]*>", write_page(tmp_path / "plain"))
    assert html.unescape(page).count(printable(name)) == 2


def test_charts_and_tokens_survive_restarts_and_the_departure_of_all_peers(tmp_path):
    write_page(tmp_path / "page", time_s=0.0, loss=4.0)
    write_page(tmp_path / "page", time_s=60.0, loss=2.0)
    page = write_page(tmp_path / "page", [], time_s=120.0)
    assert re.findall('points="([^"]*)"', page) == ["0.00,0.00 100.00,100.00", "0.00,0.00 50.00,0.00 100.00,100.00"]
    assert "<b>96k</b>" in page and "<td>no peer</td>" in page


def test_other_files_are_not_replaced(tmp_path):
    (tmp_path / "blog").write_text("<html>mine</html>")
    (tmp_path / "binary").write_bytes(b"\xff\xfe")
    write_page(tmp_path / "other run", run=replace(RUN, seed=5))
    for path in tmp_path.iterdir():
        before = path.read_bytes()
        with pytest.raises(ConfigError, match="already exists"):
            write_page(path)
        assert path.read_bytes() == before


@pytest.mark.parametrize(("name", "problem"), [("", "is a folder"), ("file/index.html", "cannot be created")])
def test_unusable_path_is_refused(tmp_path, name, problem):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=problem):
        prepare_page_path(tmp_path / name)


def test_samples_of_a_long_run_stay_few_and_evenly_spread():
    samples = []
    for second in range(10_000):
        samples = downsample([*samples, ChartPoint(second, 0, 1, None)])
    times = [sample.time_s for sample in samples]
    assert len(times) <= MAX_SAMPLES and (times[0], times[-1]) == (0, 9_999)
    assert max(later - earlier for earlier, later in pairwise(times)) <= 32


def test_page_has_the_outlook_and_keeps_names_and_the_result(tmp_path):
    path = tmp_path / "public" / "index.html"
    prepare_page_path(path)
    running = RunOverview(
        tokens=96_000,
        total_tokens=200_000,
        seconds_left=600.0,
        parameters=2_100_000,
        held_out_loss=3.0,
        bits_per_byte=1.5,
    )
    text = text_of(write_page(path, overview=running))
    for part in ("2.1M parameters", "48 % done", "10 min left", "Held-out loss 3.000", "Bits per byte 1.500"):
        assert part in text
    assert "bob 1k" in text_of(write_page(path, ["ada"], overview=running))
    text = text_of(write_page(path, []))
    assert "No peer is online" in text and "min left" not in text and "bob 1k" in text

    final = [ContributorShare(peer_id="id-1", name="bob", tokens=200_000, share=1.0)]
    write_page(path, [], overview=RunOverview(tokens=200_000, is_complete=True, contributors=final))
    page = write_page(path, [], overview=running)  # from a home folder that has missed the end
    for part in ("Complete", "trained 200k", "bob 200k", "Held-out loss 3.000", "Training loss 2.500"):
        assert part in text_of(page)
    assert re.findall("<html.*", write_page(path, [], time_s=9e6)) == re.findall("<html.*", page), "no more samples"
    assert b"id-1" not in base64.b64decode(re.search('"figures">([^<]*)', page)[1])
    assert "Complete" not in write_page(path, overview=running), "the run was extended"


def test_a_home_that_has_missed_later_rounds_does_not_replace_the_contributors(tmp_path):
    write_page(tmp_path / "page")
    earlier = RunOverview(
        tokens=500, contributors=[ContributorShare(peer_id="id-0", name="ada", tokens=500, share=1.0)]
    )
    assert "bob 1k 50.0 %" in text_of(write_page(tmp_path / "page", [], overview=earlier))


def test_a_page_without_stored_figures_is_continued(tmp_path):
    path = tmp_path / "page"
    path.write_text(write_page(path).partition("<template")[0])
    assert "<polyline" in write_page(path, time_s=60.0)


@pytest.mark.parametrize(
    ("losses", "start"),
    [([10.8, 4.0, 3.7, 3.6], 1), ([4.2, 4.0, 3.7, 3.6], 0), ([10.8, 4.0], 0), ([5.0, 3.0, 9.0, 3.0], 0), ([], 0)],
)
def test_only_a_start_that_would_flatten_the_curve_is_left_out(losses, start):
    assert curve_start(list(enumerate(losses))) == start
