"""The page in Chromium says what its peer really does: after a stop, a crash, a pause, the end, and in a second run."""

import contextlib
import re
import shlex
import threading

import pytest
from playwright.sync_api import expect

from swarm.cli import export, monitor
from swarm.events import Activity, Complete, MemberScore, Progress, Ready, Round, Validation, Warning
from swarm.home.control_socket import ask_peer
from swarm.home.home import Home
from swarm.ui.dashboard import Dashboard
from swarm.ui.page import MAX_WAITING, Page
from tests.lab.browser_support import browser as browser
from tests.swarm.support import QUICK, Swarm, own_ports, write_run
from tests.swarm.test_peer_commands import other_hours, wait_for
from tests.unit.ui.test_page import make_page, peer
from tests.unit.ui.test_public_page import text_of, write_page

pytestmark = pytest.mark.lab
COMMANDS = {"resume": "swarm start --home /data/ada", "status": "swarm status --home /data/ada"}
NAME = "the-laptop-in-the-kitchen-of-my-parents"
SAMPLES = [{"prompt": f"What comes after {number}? " * 6, "text": "The next one."} for number in range(3)]
TRAINING = (
    Ready("first-0123456789ab", "me", [], "", model="some/model"),
    Progress(1, 37, 3.0, 900.0, 1, total_tokens=100, seconds_left=720.0, reward=0.5, answer_tokens=9.0, no_signal=0.0),
    Activity("training"),
    Round(0, 1, "ab", 2, 100, 0, 0, 1.0, counted=0.4),
    Warning("something to know"),
    MemberScore("other", "bob", {}, "bob: loss 1.0"),
    Validation(0, 5.0, 0, 50, SAMPLES, reward=0.1),
    Validation(30, 0.6, 41, 50, SAMPLES, reward=0.8),
)
STEPS = {"export it": "swarm export my-model --home /data/ada", "try it": "swarm chat my-model"}
RESULT = {
    "scores": [{"name": "right", "before": 0, "after": 0.957, "rows": 50, "is_share": True, "verdict": "better"}],
    "samples": [{"prompt": "After 9?", "before": "8", "after": "10"}],
    "warnings": [],
    "contributors": [],
}
COMPLETE = Complete(["The run is complete."], STEPS, RESULT)


def page_after(*events, port=None, **options):
    credit = {"me": 85, "other": 15}, {"me": NAME, "other": "bob"}
    page = make_page(port, {"me": peer(NAME)}, credit, commands=COMMANDS, **options)
    for event in events:
        page.dashboard(event)
    return page


def open_tab(context, url):
    """Returns once the tab waits for the last status. It lists each state that it shows in `states`."""
    tab = context.new_page()
    tab.on("dialog", lambda dialog: dialog.accept())
    with tab.expect_response(f"{url}/last.json"):
        tab.goto(url)
    tab.evaluate("""() => {
        window.states = []
        const box = document.getElementById("state")
        new MutationObserver(() => states.push(box.firstChild.textContent)).observe(box, { childList: true })
    }""")
    return tab


@contextlib.contextmanager
def frozen(tab):
    """The most that a browser does to a tab in the background: no timer and no other script runs."""
    session = tab.context.new_cdp_session(tab)
    session.send("Debugger.enable")
    session.send("Debugger.pause")
    yield
    session.detach()


@pytest.fixture
def context(browser):
    with browser.new_context(permissions=["clipboard-read", "clipboard-write"]) as made:
        errors = []
        made.on("weberror", lambda error: errors.append(error.error))
        yield made
    assert not errors


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("last", "text"),
    [(Activity("stopped"), "stopped at 37 %"), (Activity("failed", "no disk"), "failed at 37 %: no disk")],
)
def test_a_peer_that_ends_early_says_where_and_how_to_resume(context, last, text):
    page = page_after(*TRAINING, port=own_ports())
    tab, public = open_tab(context, page.url), open_tab(context, page.url.removesuffix("/secret"))
    page.close(last)
    expect(tab.get_by_role("status")).to_have_text(text)
    expect(public.get_by_role("status")).to_have_text(text.partition(":")[0])
    expect(tab.locator("#contributors tr")).to_have_text([f"{NAME} (you)away85.0 %", "bob15.0 %"])
    expect(tab.locator("#outlook")).to_be_empty()
    expect(tab.get_by_role("button")).to_have_text(["Copy"])
    tab.bring_to_front()
    tab.get_by_role("button", name="Copy: resume it").click()
    expect(tab.get_by_role("button")).to_have_text(["Copied"])
    assert tab.evaluate("navigator.clipboard.readText()") == COMMANDS["resume"] and "ada" not in public.content()


@pytest.mark.nightly
def test_more_tabs_than_connections_all_get_the_result_and_keep_it_when_the_link_changes(context):
    page = page_after(*TRAINING, port=own_ports())
    tabs = [open_tab(context, page.url) for _ in range(MAX_WAITING + 3)]
    page.dashboard(COMPLETE)
    page.close()
    for tab in tabs:
        expect(tab.locator("#steps code")).to_have_text(list(STEPS.values()))
        expect(tab.get_by_role("status")).to_have_text("complete")
    with contextlib.closing(Page(page.port, Dashboard(), on_command=print, key="another")):
        expect(tab.get_by_role("status")).to_have_text("this link is out of date")
    expect(tab.locator("#steps code").first).to_be_visible()


@pytest.mark.nightly
def test_a_second_run_looks_as_in_a_new_tab(context):
    with contextlib.closing(page_after(*TRAINING)) as page:
        tab = open_tab(context, page.url)
        page.dashboard.invite = lambda name: {"message": "swarm join first", "notes": ["a note"], "attachment": "a"}
        tab.get_by_role("button", name="Create invitation").click()
        expect(tab.locator("#join")).to_have_text("swarm join first")
        tab.get_by_label("time in the run").fill("0")
        page.dashboard(COMPLETE)
        expect(tab.locator("#answered")).to_contain_text("After 9?")
        page.dashboard = Dashboard()
        page.dashboard(Ready("second-0123456789ab", "me", [], ""))
        expect(tab.locator("#run")).to_contain_text("second")
        assert tab.inner_html("body") == open_tab(context, page.url).inner_html("body")
        assert tab.title() == "starting - swarm"


@pytest.mark.nightly
def test_a_worse_model_is_not_recommended(context):
    with contextlib.closing(page_after(Complete(["It is complete."], {"anyway": "swarm export --newest"}))) as page:
        heading = open_tab(context, page.url).locator("#ending h2")
        expect(heading).to_have_text("The original model is better")


@pytest.mark.nightly
def test_a_pending_pause_survives_a_reload_and_can_be_cancelled(context):
    commands = []
    with contextlib.closing(page_after()) as page:
        page.on_command = lambda request: commands.append(request["command"])
        page.dashboard.is_pause_asked = lambda: commands[-1:] == ["pause"]
        open_tab(context, page.url).get_by_role("button", name="Pause").click()
        tab = open_tab(context, page.url)
        expect(tab.locator("#advice")).to_contain_text("A pause is pending")
        tab.get_by_role("button", name="Cancel the pause").click()
        expect(tab.locator("#pause")).to_have_text("Pause")
    assert commands == ["pause", "resume"]


@pytest.mark.nightly
def test_a_double_tap_makes_one_invitation(context):
    names, may_answer = [], threading.Event()

    def invite(name):
        names.append(name)
        may_answer.wait(60)
        return {"message": "swarm join me", "notes": [], "attachment": ""}

    with contextlib.closing(page_after(*TRAINING)) as page:
        page.dashboard.invite = invite
        tab = open_tab(context, page.url)
        tab.get_by_role("button", name="Create invitation").dblclick()
        expect(tab.get_by_role("button", name="Creating")).to_be_disabled()
        may_answer.set()
        expect(tab.locator("#join")).to_have_text("swarm join me")
    assert names == [""]


@pytest.mark.nightly
@pytest.mark.parametrize("width", [320, 360])
def test_nothing_is_cut_off_on_a_phone(context, tmp_path, width):
    cut_off = """() => [...document.querySelectorAll("html, main > section, #answers :not(svg *)")]
        .filter(box => getComputedStyle(box).overflowX !== "visible" || box.tagName === "HTML")
        .filter(box => box.tagName !== "svg" && (box.scrollWidth > box.clientWidth + 1
            || box.tagName !== "HTML" && box.scrollHeight > box.clientHeight + 1))
        .map(box => box.id || box.tagName)"""
    with contextlib.closing(page_after(*TRAINING)) as page:
        tab = open_tab(context, page.url)
        tab.set_viewport_size({"width": width, "height": 700})
        expect(tab.locator("#samples pre")).to_have_count(3)
        assert tab.evaluate(cut_off) == []
        page.dashboard(COMPLETE)
    expect(tab.locator("#steps code").first).to_be_in_viewport(ratio=1)
    assert tab.evaluate(cut_off) == []

    for time_s in (0.0, 600.0):
        write_page(tmp_path / "index.html", time_s=time_s, loss=2.5 + time_s)
    tab.goto((tmp_path / "index.html").as_uri())
    first, last = (date.bounding_box() for date in tab.get_by_text(re.compile("^1970-01-01\\s+00:.0$")).all()[1:3])
    assert first["x"] + first["width"] + 16 < last["x"] and last["x"] + last["width"] <= width


def start(swarm, number, *arguments):
    """A peer and the link of its page. Other tests take the usual ports, so its home folder has had another one."""
    with Home.open(swarm.home / f"peer-{number}") as home:
        if home.page_port is None:
            home.remember_page_port(own_ports() + number)
    started = swarm.start_peer(*arguments, "--page", "on", number=number)
    wait_for(swarm, lambda: "check" in started.newest or "activity" in started.newest)
    wait_for(swarm, lambda: any(line.startswith("page: ") for line in ask_peer(started.home, "status")["lines"]))
    return started, ask_peer(started.home, "status")["lines"][-1].split()[1]


@pytest.mark.nightly
def test_two_real_peers_stop_pause_restart_and_crash(context, tmp_path):
    command = ["--new-swarm", "--run", str(write_run(tmp_path, averaging=QUICK)), "--name", "ada", "--no-validation"]
    with Swarm(tmp_path) as swarm:
        ada, link = start(swarm, 0, *command)
        wait_for(swarm, lambda: "ready" in ada.newest)
        join = ["--initial-peers", *ada.last("ready", "maddrs"), "--name", "bob", "--no-validation"]
        bob, other_link = start(swarm, 1, *join)
        wait_for(swarm, lambda: bob.last("round", "counted") and ada.last("round", "contributors") == 2)
        hers, his = open_tab(context, link), open_tab(context, other_link)
        expect(hers.locator("#contributors")).to_contain_text("bobonline")

        hers.get_by_role("button", name="Stop").click()
        assert ada.process.wait(90) == 0
        expect(hers.get_by_role("status")).to_have_text("stopped at 0 %")
        expect(hers.locator("#way-on code")).to_contain_text(
            f"--home {ada.home} --run-id={ada.last('ready', 'run_id')}"
        )
        expect(hers.locator("#way-on code")).to_contain_text("--listen /ip4/127.0.0.1/tcp/0")
        expect(hers.locator("#contributors")).to_contain_text("ada (you)away")
        assert sum(map(float, re.findall(r"([\d.]+) %", hers.inner_text("#contributors")))) > 99

        his.get_by_role("button", name="Pause").click()
        wait_for(swarm, lambda: bob.last("activity", "state") == "paused")
        with his.expect_response(lambda response: response.url.endswith("status.json")):
            expect(his.get_by_role("status")).to_contain_text(f"paused until swarm resume --home {bob.home}")
        expect(his.get_by_role("button", name="Resume")).to_be_focused()
        assert "this peer does not answer" not in his.evaluate("states")
        his.get_by_role("button", name="Stop").click()
        assert bob.process.wait(90) == 0
        expect(his.get_by_role("status")).to_have_text("stopped at 0 %")

        assert start(swarm, 1, *join)[1] == other_link
        expect(his.get_by_role("status")).to_contain_text("paused")
        expect(his.locator("#run")).to_have_text(ada.last("ready", "run_id"))
        expect(his.locator("#contributors")).to_contain_text("bob (you)away")
        his.get_by_role("button", name="Create invitation").click()
        expect(his.locator("#join")).to_contain_text("swarm join")
        expect(hers.get_by_role("status")).to_have_text("stopped at 0 %")

        page = tmp_path / "index.html"
        assert monitor.main(["--home", str(ada.home), "--html", str(page), "--once", "--join-timeout-s", "1"]) == 1
        assert re.search(r"layers 1-2 no peer .* ada [\d.]+k", text_of(page.read_text()))

        ada, same_link = start(swarm, 0, *command)
        assert same_link == link
        expect(hers.get_by_role("button", name="Pause")).to_be_visible()
        expect(hers.locator("#outlook")).to_contain_text("0 % done")
        ada.process.kill()
        expect(hers.get_by_role("status")).to_have_text("this peer does not answer")
        expect(hers.locator("#outlook")).to_have_text("last seen at 0 %")
        assert "online" not in hers.inner_text("#contributors") and "complete" not in hers.evaluate("states")


@pytest.mark.nightly
def test_a_frozen_tab_gets_the_result_of_a_real_run_and_drops_it_for_the_next(context, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def start_paused(total_tokens):
        run = write_run(tmp_path, train={"total_tokens": total_tokens}, averaging=QUICK)
        return start(swarm, 0, "--new-swarm", "--run", str(run), "--hours", other_hours())

    with Swarm(tmp_path) as swarm:
        first, link = start_paused(4_000)
        tab = open_tab(context, link)
        tab.get_by_role("button", name="Stay paused").click()
        tab.get_by_role("button", name="Resume").click()
        expect(tab.locator("#advice")).to_contain_text("Still paused")
        with frozen(tab):
            ask_peer(first.home, "limits", changes={"hours": "off"})
            wait_for(swarm, lambda: "left" in first.newest and not swarm.running())
        expect(tab.get_by_role("status")).to_have_text("complete")
        assert "training" not in tab.evaluate("states"), "the tab has not seen the run"
        expect(tab.locator("#scores")).to_contain_text("loss")
        words = shlex.split(tab.locator("#steps code").first.inner_text())
        assert export.main(words[1 + words.index("export") :]) == 0
        expect(tab.get_by_role("status")).to_have_text("complete")

        (first.home / "steering.json").unlink()
        start_paused(5_000)
        expect(tab.get_by_role("status")).to_contain_text("paused")
        expect(tab.locator("#result")).to_have_text("Is it getting better? Not measured yet", use_inner_text=True)
        assert first.last("ready", "run_id") not in tab.content() and "swarm export" not in tab.inner_text("main")
