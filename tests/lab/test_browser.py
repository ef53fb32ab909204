"""The page in Chromium: small and large swarms, names that are HTML, a phone, the keyboard, and another site."""

import contextlib
import dataclasses
import re
import time

import pytest
from playwright.sync_api import expect

from swarm.config import DataConfig
from swarm.events import Activity, Complete, Progress, Ready, Round, Validation, Warning
from swarm.home.home import Home
from swarm.network.access.invitation_word import decode_invitation
from swarm.network.access.tickets import decode
from tests.lab.browser_support import browser as browser
from tests.unit.cli.test_invite import make_home
from tests.unit.inference.test_result_page import served_result
from tests.unit.ui.test_page import make_page, peer
from tests.unit.ui.test_public_page import HOSTILE_NAMES, write_page

pytestmark = pytest.mark.lab
HTML = "<img src=x onerror=document.write(1)>"


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("count", [1, 8, 200])
def test_a_swarm_fits_a_phone_and_no_text_is_html(browser, count):
    names = {f"12D3KooW{number}": HTML for number in range(count)}
    made = make_page(statuses=dict.fromkeys(names, peer(HTML)), credit=(dict.fromkeys(names, 5), names))
    with contextlib.closing(made) as page, browser.new_page(viewport={"width": 360, "height": 700}) as tab:
        for event in (
            Progress(1, 25, 3.0, 0.0, count, trained_tokens=90, total_tokens=100),
            Warning(HTML),
            Activity("waiting", "for a peer with layers 3-4"),
            Validation(0, 5.0, samples=[{"prompt": HTML, "text": HTML}]),
        ):
            page.dashboard(event)
        tab.goto(page.url)
        expect(tab.get_by_role("status")).to_have_text("waiting for a peer with layers 3-4")
        expect(tab.get_by_role("log")).to_contain_text(HTML)
        tab.get_by_text("Diagnostics").click()
        expect(tab.get_by_role("heading", name="no peer holds layers 3-4")).to_contain_text(f"{count} peer")
        for table in ("#contributors", "#peers"):
            expect(tab.locator(table).get_by_role("cell", name="layers 1-2")).to_have_count(min(count, 100))
        expect(tab.get_by_role("progressbar", name="done")).to_have_js_property("value", 0.25)
        assert tab.locator("img").count() == 0 and tab.evaluate("document.documentElement.scrollWidth") == 360


@pytest.mark.nightly
def test_page_can_be_used_by_keyboard_alone(browser):
    commands = []

    def on_command(request):
        commands.append(request["command"])
        page.dashboard(Activity({"pause": "paused", "resume": "training", "finish": "leaving"}[commands[-1]]))

    with contextlib.closing(make_page(on_command=on_command)) as page, browser.new_page() as tab:
        for tokens, text in enumerate(["xqz", "words"]):
            page.dashboard(Validation(tokens, 1.0, samples=[{"prompt": "", "text": text}]))
        tab.on("dialog", lambda dialog: dialog.accept())
        tab.goto(page.url)
        expect(tab.locator("#samples")).to_have_text("words")
        for keys, place, text in [
            ("Tab Enter", "#state", "paused"),
            ("Enter", "#state", "training"),
            ("Tab Enter", "#state", "leaving"),
            ("Tab ArrowLeft", "#samples", "xqz"),
        ]:
            for key in keys.split():
                tab.keyboard.press(key)
            expect(tab.locator(place)).to_have_text(text)
    assert commands == ["pause", "resume", "finish"]


@pytest.mark.nightly
def test_the_held_out_curve_and_the_share_that_counted_are_shown(browser):
    with contextlib.closing(make_page()) as page, browser.new_page() as tab:
        for tokens, loss in ((0, 3.0), (20_000, 1.5), (40_000, 2.0)):
            page.dashboard(Validation(tokens, loss, weights_time=time.time() - 600))
        page.dashboard(Round(0, 1, "ab", 2, 100, 0, 0, 1.0, counted=0.4))
        tab.goto(page.url)
        expect(tab.get_by_role("img", name="held-out loss curve")).to_be_visible()
        expect(tab.locator("#held")).to_contain_text("lowest: 1.500 at 20.0k")
        expect(tab.locator("#scores")).to_have_text("3.000 \u2192 2.000held-out loss")
        expect(tab.locator("#held-age")).to_have_text("at 40.0k tokens, 10 min ago")
        expect(tab.locator("#counted")).to_have_text("40 %")


@pytest.mark.nightly
def test_pages_without_their_links_show_numbers(browser, tmp_path):
    with contextlib.closing(make_page(statuses={"me": peer("amber")})) as page, browser.new_page() as tab:
        page.dashboard(Progress(1, 25, 3.0, 0.0, 1, total_tokens=100))
        page.dashboard(Validation(0, 5.0, samples=[{"prompt": "Diagnosis", "text": ""}]))
        page.dashboard(Round(0, 1, "ab", 2, 100, 0, 0, 1.0))
        tab.goto(page.url.removesuffix("secret"))
        expect(tab.locator("#scores")).to_have_text("5.000held-out loss")
        expect(tab.locator("#newest")).to_contain_text("fragment 0")
        expect(tab.locator("#now")).to_contain_text("25 % done Only numbers", use_inner_text=True)
        assert not {"amber", "Diagnosis", "undefined", "Invite", "Pause"} & set(
            tab.locator("body").inner_text().split()
        )
        with served_result(tmp_path) as url:
            tab.goto(url)
            tab.get_by_label("question").fill("a:")
            tab.get_by_role("button", name="Ask").click()
            expect(tab.locator("#replies pre")).to_have_text(["old", "new"])
            assert "Private" not in tab.content()


def bottom(tab, place):
    box = tab.locator(place).bounding_box()
    return box["y"] + box["height"]


@pytest.mark.nightly
@pytest.mark.parametrize("count", [2, 40])
def test_the_result_the_friends_and_an_invitation_fit_a_laptop(browser, tmp_path, monkeypatch, count):
    monkeypatch.setattr("swarm.host.libraries.installation._origin", lambda: "")  # the invitation has an attachment
    folder, run = make_home(tmp_path / "home")
    run = dataclasses.replace(run, data=DataConfig(files=["notes"]))  # unshared text has the longest note
    names = {f"12D3KooW{number}": f"friend {number}" for number in range(count)}
    made = make_page(
        statuses={peer_id: peer(name) for peer_id, name in list(names.items())[:-1]},
        credit=(dict.fromkeys(names, 5), names),
        home=Home.open(folder, exclusive=False),
        run=run,
    )
    samples = [{"prompt": "What comes after 512? " * 9, "text": "After 512 comes 513."}] * 3
    with contextlib.closing(made) as page, browser.new_page(viewport={"width": 1280, "height": 800}) as tab:
        errors = []
        tab.on("pageerror", lambda error: errors.append(error))
        for event in (
            Ready(run.run_id, "12D3KooW0", [], "", invite="swarm invite", model="some/model-135M"),
            Progress(1, 25, 3.0, 900.0, count - 1, trained_tokens=25, total_tokens=100, seconds_left=720.0),
            Activity("training"),
            Warning("something to know"),
            Validation(0, 5.0, 0, 50, samples),
            Validation(9_000, 1.0, 30, 50),
            Validation(20_000, 0.6, 41, 50, samples),
            Validation(24_000, 0.5),
        ):
            page.dashboard(event)
        tab.goto(page.url)
        tab.get_by_label("name of the friend").fill("Ada & L")
        assert max(bottom(tab, place) for place in ("#result", "#trained", "#friend")) <= 800
        tab.get_by_role("button", name="Create invitation").click()
        expect(tab.locator("#join")).to_contain_text("swarm join 1")
        expect(tab.locator("#join")).to_contain_text("scripts/install join 1")
        expect(tab.locator("#terms")).to_contain_text(re.compile("For one person, until .* swarm remove 12D3KooW"))
        invitation = decode_invitation(tab.locator("#join").text_content().partition("swarm join")[2].split()[0])
        assert invitation.name == "Ada & L" and decode(invitation.ticket)[0].run_id == run.run_id
        expect(tab.get_by_role("heading", level=1)).to_have_text("some/model-135M")
        expect(tab.locator("#result")).to_contain_text(
            "Yes 0 \u2192 41of 50 answers right, at 20.0k tokens5.000 \u2192 0.500"
        )
        expect(tab.locator("#outlook")).to_have_text("25 % done, about 12 min left")
        expect(tab.locator("#contributors tr").first).to_contain_text("friend 0 (you)online")
        expect(tab.locator("#contributors tr").last).to_contain_text("away")
        expect(tab.locator("#tiles")).to_be_hidden()
        tab.screenshot(path=tmp_path / "training.png")
        expect(tab.locator("#invitation")).to_be_in_viewport(ratio=1)
        assert tab.locator("#join").evaluate("box => box.scrollHeight === box.clientHeight")
        with tab.expect_download() as download:
            tab.get_by_role("button", name="Download the attachment").click()
        assert download.value.path().read_bytes() == (folder / download.value.suggested_filename).read_bytes()
        tab.evaluate("scrollTo(0, 0)")

        score = {"name": "answers right", "before": 0, "after": 0.82, "rows": 50, "is_share": True, "verdict": "better"}
        result = {"scores": [score], "warnings": [], "contributors": []}
        result["samples"] = [{"prompt": "After 9?", "before": HTML, "after": "10"}]
        page.dashboard(Complete(["The run is complete."], {"export it": "swarm export my-model"}, result))
        expect(tab.locator("#scores")).to_have_text("0.0 % \u2192 82.0 %answers right")
        expect(tab.locator("#answered")).to_have_text(f"After 9? trained: 10 original: {HTML}")
        expect(tab.locator("#ending")).to_contain_text("swarm export my-model")
        expect(tab.get_by_role("button", name="Pause")).to_be_hidden()
        tab.screenshot(path=tmp_path / "complete.png")
        assert bottom(tab, "#answers") <= 800 and not errors


def test_another_site_neither_reads_nor_steers_even_with_the_link(browser):
    commands = []
    with (
        contextlib.closing(make_page(on_command=commands.append)) as page,
        contextlib.closing(make_page()) as site,
        browser.new_page(bypass_csp=True) as tab,
    ):
        tab.goto(site.url)
        tab.evaluate("url => fetch(url + '/finish', {method: 'POST', mode: 'no-cors'})", page.url)
        assert tab.evaluate("url => fetch(url + '/status.json').then(() => 'read', () => 'no')", page.url) == "no"
    assert not commands


@pytest.mark.nightly
@pytest.mark.parametrize("width", [1280, 390])
def test_a_served_model_shows_its_answers_and_is_compared(browser, tmp_path, width):
    with served_result(tmp_path, api_key="k") as url, browser.new_page(viewport={"width": width, "height": 800}) as tab:
        tab.on("dialog", lambda dialog: dialog.accept("k"))
        tab.goto(url)
        expect(tab.locator("#answered b")).to_have_text(["new"] * 3)
        assert tab.locator("#answered").evaluate("box => box.scrollHeight === box.clientHeight")
        tab.get_by_role("button", name="Ask").click()
        expect(tab.locator("#replies pre")).to_have_text(["old", "new"])
        assert tab.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.nightly
def test_a_served_page_keeps_the_focus_and_says_when_its_server_has_ended(browser, tmp_path):
    with browser.new_page() as tab:
        with served_result(tmp_path) as url:
            tab.goto(url)
            tab.get_by_label("question").fill("a:")
            tab.get_by_role("button", name="Ask").press("Enter")
            expect(tab.locator("#replies pre")).to_have_text(["old", "new"])
            expect(tab.get_by_role("button", name="Ask")).to_be_focused()
        expect(tab.get_by_role("status")).to_have_text("this server has ended")
        expect(tab.get_by_role("button", name="Ask")).to_be_hidden()


def test_public_page_fits_a_phone_and_shows_names_as_text(browser, tmp_path):
    write_page(tmp_path / "index.html", HOSTILE_NAMES)
    requests = []
    with browser.new_page(viewport={"width": 360, "height": 700}) as tab:
        tab.on("request", lambda request: requests.append(request.url))
        tab.goto((tmp_path / "index.html").as_uri())
        expect(tab.locator("#contributors td").first).to_have_text(HOSTILE_NAMES[0])
        assert tab.locator("img, script, a").count() == 0 and len(requests) == 1
        assert tab.evaluate("document.documentElement.scrollWidth") == 360


@pytest.mark.nightly
def test_a_sentence_ends_on_the_side_that_its_script_demands(browser, tmp_path):
    ends_on_the_left = """(box, text) => {
        box.textContent = text
        const left = index => {
            const range = new Range()
            range.setStart(box.firstChild, index)
            range.setEnd(box.firstChild, index + 1)
            return range.getBoundingClientRect().left
        }
        return left(text.length - 1) < left(0)
    }"""
    with served_result(tmp_path) as url, browser.new_page() as tab:
        tab.goto(f"{url}page/key")
        for selector in ("#answered span", "#answered b", "#answered bdi", "#replies pre"):
            box = tab.locator(selector).first
            assert box.evaluate(ends_on_the_left, "\u05e9\u05dc\u05d5\u05dd!"), selector
            assert not box.evaluate(ends_on_the_left, "Hello!"), selector
