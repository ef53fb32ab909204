"""Functions of release 025c8e6 give the results that they gave, under the names that they had."""

import json
import signal

import pytest

from swarm import _retired, config_reader, hours, plan, plan_report, restart
from tests.compat.released import ROOT, run_in

PROGRAM = """
from swarm import chat, cli, config, config_reader, evaluate, hours, plan, restart

peer = cli.parse(["--new-swarm", "--threads", "3"], {"SWARM_NAME": "a"})
print(peer.threads, peer.name, restart.resuming(peer).new_swarm, cli.make_parser().parse_args([]).new_swarm)
print(cli.MIN_UPLOAD_BYTES, hours.spelled(hours.DAY + 61), 0 <= hours.this_minute() < hours.DAY)
print(config_reader.build(config.PeerConfig, {"threads": 2}, origin="a", at="").threads, config_reader.shown("a"))
print(restart.how(-9), restart.pause_before_next(1, was_ready=True, early=3), restart.wait_for(None, bool))
options = plan.make_parser().parse_args(["--run", "a.yaml", "--line", "20/100/30ms"])
print(plan.check(options), len(plan.lines_of(options)), plan.USUAL)
chat.Screen().show("a\\x1b", is_all=True)
print(chat.MAX_TOKENS, evaluate.SEQUENCES, evaluate.progress(60)("rows", 1, 2))
"""


@pytest.mark.slow
def test_a_program_for_the_first_release_prints_the_same(released):
    assert run_in(ROOT, "-c", PROGRAM) == run_in(released, "-c", PROGRAM)


def test_a_plan_without_later_keys_is_formatted():
    options = plan.make_parser().parse_args(["--run", str(ROOT / "peers/runs/demo.yaml"), "--memory", "16GB"])
    result = json.loads(json.dumps(plan.plan(options)))
    del result["peers"]
    assert f"  {plan.machine_of('16GB').name}: 1 peer" in plan_report.lines(result)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_watch_starts_a_peer_only_within_its_hours(monkeypatch, capsys, is_stopped):
    from swarm.cli import parse

    minutes, started = [21 * 60], []

    def sleep(seconds):
        minutes.append(minutes[-1] + 30)
        if is_stopped:
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(_retired, "minute_of_day", lambda: minutes[-1])
    monkeypatch.setattr(_retired, "time", type("Clock", (), {"sleep": sleep}))
    monkeypatch.setattr(restart, "supervise", lambda config, live: live(config, bool))
    code = restart.watch(parse(["--hours", "22:00-07:00"], {}), lambda *_: started.append(minutes[-1]) or 1)
    assert (code, [hours.spelled(minute) for minute in started]) == ((0, []) if is_stopped else (1, ["22:00"]))
    assert "asleep until 22:00" in capsys.readouterr().err


def test_unknown_name_raises_attribute_error():
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        _ = config_reader.nothing
