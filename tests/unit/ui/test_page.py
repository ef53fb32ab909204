"""The page: what it is told it shows, to browsers on this machine and to nobody else."""

import contextlib
import json
import re
import socket
import urllib.error
import urllib.request
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

import pytest

import swarm.ui.page as pages
from swarm.errors import ConfigError
from swarm.events import Activity, Check, Complete, Progress, Ready, Validation, Warning
from swarm.home.home import Home
from swarm.network.access.invitation_word import decode_invitation
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import Status as PeerStatus
from swarm.network.wire.records import Tip
from swarm.ui.contributors import contributor_rows
from swarm.ui.dashboard import MAX_POINTS, MAX_ROWS, Curve, Dashboard, page_data, times_less
from swarm.ui.page import FIRST_PORT, HOST, PORTS, Page, page_key
from swarm.ui.status import UiState, apply_event
from tests.unit.cli.test_invite import make_home

HTML = Path(pages.__file__).with_name("page.html").read_text()
TIP = Tip(version=3, digest="a" * 64, tokens=5)


def peer(name="amber", tips=(TIP, None), **more):
    return PeerStatus(run_id="demo-0123456789ab", name=name, role="trainer", tips=list(tips), **more)


def make_page(port=None, statuses=(), credit=({}, {}), on_command=print, phone=False, commands=(), **more):
    dashboard, blocks = Dashboard(), [(0, 2), (2, 4)]
    dashboard.watch(SimpleNamespace(alive_statuses=dict(statuses), blocks=blocks, contributors=lambda: credit, **more))
    return Page(port, dashboard, on_command=on_command, key="secret", phone=phone, commands=commands)


@pytest.fixture
def page():
    with contextlib.closing(make_page(None, {"me": peer(), "other": peer("birch", (TIP, TIP), loss=2.5)})) as made:
        yield made


def get(url, data=None, **headers):
    """(code, kind, text)"""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, headers=headers), timeout=20) as answer:
            return answer.status, answer.headers["Content-Type"], answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.headers["Content-Type"], error.read().decode()


def test_page_shows_the_events(page, run):
    code, kind, text = get(page.url)
    assert (code, kind, text) == (200, "text/html; charset=utf-8", HTML)
    assert json.loads(get(f"{page.url}/status.json")[2])["progress"] is None
    for event in (run.check(), run.ready(), run.progress(), run.progress(loss=float("nan")), run.committed()):
        page.dashboard(event)
    seen = json.loads(get(f"{page.url}/status.json")[2])
    assert seen["run_id"] == "demo-0123456789ab" and seen["join"] == run.JOIN
    assert [check["name"] for check in seen["checks"]] == ["device"]
    assert seen["progress"]["loss"] is None and [loss for _, loss in seen["curve"]] == [3.4123, None]
    assert [event["version"] for event in seen["rounds"]] == [3]
    assert [(row["name"], row["held"], row["loss"]) for row in seen["peers"]] == [
        ("amber", [0], None),
        ("birch", [0, 1], 2.5),
    ]
    assert seen["fragments"] == 2


def test_page_shows_each_contributors_credit():
    """Also of those who have left, whose names are known or made up."""
    credit = {"12D3KooWada": 600_000, "12D3KooWgone": 300_000, "others": 100_000}
    with contextlib.closing(make_page(credit=(credit, {"12D3KooWada": "Ada"}))) as page:
        rows = json.loads(get(f"{page.url}/status.json")[2])["contributors"]
    assert rows == [
        {"peer_id": "12D3KooWada", "name": "Ada", "tokens": 600_000, "share": 0.6},
        {"peer_id": "12D3KooWgone", "name": friendly_name("12D3KooWgone"), "tokens": 300_000, "share": 0.3},
        {"peer_id": None, "name": "others", "tokens": 100_000, "share": 0.1},
    ]
    crowd = {f"12D3KooW{number}": 2 for number in range(MAX_ROWS + 50)}
    rows = contributor_rows(crowd, {}, most=MAX_ROWS)
    assert len(rows) == MAX_ROWS + 1 and rows[-1]["tokens"] == 100 and contributor_rows({}, {}) == []


def test_other_sites_cannot_read_it_under_a_name_that_they_point_here(page):
    port = page.port
    for host in ("evil.example", f"evil.example:{port}", "127.0.0.1.evil.example", ""):
        code, _, text = get(f"{page.url}/status.json", Host=host)
        assert code == 403 and "run_id" not in text
    assert get(f"{page.url}/status.json", Host=f"localhost:{port}")[0] == 200
    assert get(f"{page.url}/../../etc/passwd")[0] == 404


def test_only_this_machine_is_listened_to_and_nothing_stays_open(run, monkeypatch):
    monkeypatch.setattr("swarm.ui.page.PORTS", 0)  # other tests take the usual ports as soon as they are free
    page = make_page()
    assert page.url.startswith(f"http://{HOST}:")
    port = page.port
    with pytest.raises(ConfigError, match=f"port {port}") as error:
        make_page(port)
    assert "--page" in error.value.do
    page.close()
    make_page(port).close()


def test_page_takes_a_free_port_if_the_usual_ones_are_busy():
    with contextlib.ExitStack() as taken:
        for port in range(FIRST_PORT, FIRST_PORT + PORTS):
            with contextlib.suppress(OSError):  # another test has it, which is as good
                taken.enter_context(socket.create_server((HOST, port)))
        page = taken.enter_context(contextlib.closing(make_page()))
        assert page.port not in range(FIRST_PORT, FIRST_PORT + PORTS)


def test_no_name_is_looked_up(monkeypatch):
    def lookup(*_):
        raise AssertionError("takes half a minute where nobody answers")

    for name in ("getfqdn", "gethostbyaddr", "getaddrinfo"):
        monkeypatch.setattr(socket, name, lookup)
    make_page().close()


def test_a_long_run_has_a_whole_curve_of_bounded_length():
    curve = Curve()
    for second in range(100_000):
        curve.add(second, 1 / (1 + second))
    assert MAX_POINTS / 2 <= len(curve.points) <= MAX_POINTS
    seconds = [at for at, _ in curve.points]
    assert seconds == sorted(seconds) and seconds[0] < 1000 and seconds[-1] > 99_000
    assert len({after - before for before, after in zip(seconds, seconds[1:], strict=False)}) == 1, "evenly"


def test_traffic_ratio_is_shown_only_if_it_applies(run):
    now = run.progress()
    assert times_less(None) is None and times_less(now) is None, "a part of the model, or nobody else there"
    more = type(now)(**{**vars(now), "data_parallel_bytes": 250 * now.bytes_sent})
    assert times_less(more) == 250
    assert page_data(apply_event(UiState(), more), [], {})["times_less"] == 250
    joins = {"bytes_sent": 100 * now.bytes_sent, "download_bytes_sent": 99 * now.bytes_sent}
    assert times_less(type(now)(**{**vars(more), **joins})) == 250, "newcomers' downloads do not count"


def test_a_crowd_is_shown_in_part():
    company = {str(number): peer(f"peer {number}") for number in range(3 * MAX_ROWS)}
    assert len(page_data(UiState(), [], company)["peers"]) == MAX_ROWS


def test_the_page_needs_nothing_from_elsewhere_and_takes_no_text_for_html():
    """Names and warnings are other people's, and a browser would do what they say."""
    assert not re.search(r"https?:|src=|@import|url\(", HTML)
    assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(", HTML)


def test_only_its_own_page_with_the_key_steers(run):
    commands = []
    with contextlib.closing(make_page(on_command=commands.append)) as page:
        page.dashboard(run.check("page", page.url))
        page.dashboard(Validation(0, 1.0, samples=[{"prompt": "a secret letter", "text": ""}]))
        assert "a secret letter" in get(f"{page.url}/status.json")[2]
        root = page.url.removesuffix("/secret")
        code, _, text = get(f"{root}/status.json")
        assert code == 200 and "secret" not in text
        for url, headers in [
            (root, {}),
            (f"{root}/guess", {}),
            (page.url, {"Origin": "http://evil.example"}),
            (page.url, {"Origin": "null"}),
            (page.url, {"Host": "evil.example", "Origin": "http://evil.example"}),
        ]:
            assert get(f"{url}/finish", b"", **headers)[0] == get(f"{url}/invite", b"", **headers)[0] == 403
        assert get(f"{page.url}/finish")[0] == get(f"{page.url}/limits", b"")[0] == 404 and not commands
        assert get(f"{page.url}/pause", b"", Origin=root)[0] == 200 and commands == [{"command": "pause"}]


def test_other_users_get_only_the_listed_numbers(page, run):
    line = "/ip4/1.2.3.4/tcp/5/key/SECRET/p2p/me"
    card = {"scores": [{"name": "SECRET", "after": 0.9, "rows": 40}], "samples": [{"prompt": "SECRET"}]}
    for event in (
        Ready("SECRET", "SECRET", [line], line, install=line, model="SECRET"),
        Check("files", "/home/SECRET", 1.0),
        Activity("paused", "SECRET"),
        Warning("SECRET"),
        Progress(5, 10, 2.5, 1.0, 2, names=["SECRET"]),
        Validation(0, 1.0, samples=[{"prompt": "SECRET", "text": ""}], rows={"loss": [0.25]}),
        Complete(["SECRET"], {"SECRET": "SECRET"}, card | {"a later field": 12345}),
    ):
        page.dashboard(event)
    text = get(f"{page.url.removesuffix('/secret')}/status.json")[2]
    seen = json.loads(text)
    assert re.findall(r'"([^"]*)"[,\]}]', text) == ["complete"] and "12345" not in text and "0.25" not in text
    assert (seen["progress"]["loss"], seen["complete"]["result"]["scores"]) == (2.5, [{"after": 0.9, "rows": 40}])
    assert line in get(f"{page.url}/status.json")[2]


def test_the_page_makes_invitations(tmp_path):
    folder, run = make_home(tmp_path)
    with contextlib.closing(make_page(home=Home.open(folder, exclusive=False), run=run)) as page:
        first, second = (json.loads(get(f"{page.url}/invite?name=Ada%20L", b"")[2])["line"] for _ in range(2))
        assert first != second and re.fullmatch(r"swarm join \w+", first)
        assert decode_invitation(first.split()[2]).name == "Ada L"
        assert [get(f"{page.url}/invite?name={name}", b"")[0] for name in ("x" * 41, "a%0Ab", "")] == [400, 400, 200]


def test_another_machine_reads_only_with_the_key():
    with contextlib.closing(make_page(phone=True)) as page:
        for path, code in [("/", 403), ("/status.json", 403), ("/metrics", 403), ("/secret/status.json", 200)]:
            with contextlib.closing(HTTPConnection(HOST, page.port, source_address=("127.0.0.2", 0))) as phone:
                phone.request("GET", path)
                assert phone.getresponse().status == code


def test_the_key_outlasts_a_restart(tmp_path):
    assert page_key(tmp_path) == page_key(tmp_path) != page_key(tmp_path / "another")


def test_metrics_are_in_the_format_of_prometheus(page, run):
    page.dashboard(run.progress())
    lines = get(f"http://{HOST}:{page.port}/metrics")[2].splitlines()
    assert {"swarm_peers 14", "# TYPE swarm_sent_bytes_total counter", "swarm_training 0.0"} <= {*lines}


def test_the_map_has_the_layers_that_nobody_holds():
    seen = page_data(UiState(), [], {"me": peer()}, blocks=[(0, 2), (2, 4)])
    assert (seen["fragments"], seen["peers"][0]["layers"], seen["missing"]) == (2, "layers 1-2", "layers 3-4")


@pytest.mark.parametrize("limit", ["IDLE_S", "MAX_BROWSER_CONNECTIONS"])
def test_idle_and_surplus_connections_are_closed(page, monkeypatch, limit):
    monkeypatch.setattr(pages, "IDLE_S", 1000)
    monkeypatch.setattr(pages, limit, 0)
    with socket.create_connection((HOST, page.port), timeout=60) as connection:
        assert connection.recv(1) == b""


def test_a_home_keeps_its_port_while_that_is_free():
    def page_at(port):
        return contextlib.closing(Page(None, Dashboard(), on_command=print, key="secret", last_port=port))

    with socket.create_server((HOST, 0)) as taken, page_at(port := taken.getsockname()[1]) as moved:
        assert moved.port != port
    with page_at(port) as page:
        assert page.port == port


def test_the_newest_waiting_requests_get_the_last_status():
    page = make_page(commands={"resume": "swarm start --home /SECRET"})
    page.dashboard(Progress(1, 37, 3.0, 900.0, 2, total_tokens=100, seconds_left=720.0))
    urls = [page.url] * (pages.MAX_WAITING + 1) + [page.url.removesuffix("/secret")]
    answers = [urllib.request.urlopen(f"{url}/last.json", timeout=60) for url in urls]
    assert all(answer.read(1) == b" " for answer in answers) and json.load(answers[0]) is None
    page.close(Activity("failed", "SECRET"))
    *own, public = map(json.load, answers[1:])
    assert [(one["is_last"], one["doing"], one["outlook"]) for one in own] == 4 * [
        (True, "failed SECRET", ["37 % done"])
    ]
    assert public["is_last"] and public["activity"] == {"state": "failed"} and "SECRET" not in str(public)


def test_a_link_with_another_key_is_out_of_date(page):
    code, _, text = get(page.url.replace("secret", "0123456789" * 2) + "/status.json")
    assert code == 403 and "out of date" in text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("for the scores; Ctrl+C cuts them short", "for the scores"),
        ("for disk space: it is full. Ctrl+C twice gives up the newest weights", "for disk space: it is full"),
        ("for ada; press Ctrl+C to quit; she has layers 1-2", "for ada; she has layers 1-2"),
    ],
)
def test_the_page_names_no_key_of_the_terminal(text, shown):
    assert page_data(apply_event(UiState(), Activity("waiting", text)), [], {})["doing"] == f"waiting {shown}"
