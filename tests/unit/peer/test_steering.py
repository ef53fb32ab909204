"""When a peer pauses, and which of its limits hold."""

import math
import os
from datetime import datetime
from types import SimpleNamespace

import psutil
import pytest

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.host.hardware import sensors
from swarm.peer import steering
from swarm.peer.steering import COOL_DOWN_S, STEERING_FILE, Steering


def test_a_changed_limit_holds_until_the_peer_is_started_with_another(tmp_path):
    Steering(PeerConfig(threads=4), tmp_path).set_limits({"threads": "2"})
    assert Steering(PeerConfig(threads=4), tmp_path).config.threads == 2
    assert Steering(PeerConfig(threads=6), tmp_path).config.threads == 6


@pytest.mark.parametrize("wrong", [{"max_upload": "1"}, {"on_battery": "yes"}, {"data": "/"}])
def test_a_wrong_limit_changes_nothing(tmp_path, wrong):
    made = Steering(PeerConfig(), tmp_path)
    with pytest.raises(ConfigError):
        made.set_limits({"threads": "2", **wrong})
    assert made.config == PeerConfig()


@pytest.mark.parametrize("text", ["", "[]", '{"pause": 3}', '{"pause": null, "limits": {"hours": {}}}'])
def test_damaged_file_does_not_pause_the_peer(tmp_path, text):
    (tmp_path / STEERING_FILE).write_text(text)
    assert not Steering(PeerConfig(), tmp_path).pause_reason()


def test_hours_pause_and_resume_across_days(tmp_path, monkeypatch):
    made = Steering(PeerConfig(hours="22:00-07:00"), tmp_path)
    for hour, reason in [(23, ""), (7, "until 22:00: its hours are 22:00-07:00"), (22, "")]:
        monkeypatch.setattr(steering, "minute_of_day", lambda hour=hour: 60 * hour)
        assert made.pause_reason() == reason


def test_the_announced_end_of_a_pause_is_within_the_hours(tmp_path):
    now = datetime(2030, 1, 10, 23, 0, 30).timestamp()
    made = Steering(PeerConfig(hours="22:00-07:00"), tmp_path, clock=lambda: now)
    assert made.paused_until() == 0
    for seconds, end in (60, now + 60), (10 * 3600, datetime(2030, 1, 11, 22).timestamp()), (None, math.inf):
        made.pause(seconds)
        assert made.paused_until() == end


def test_heat_pauses_for_a_while_and_never_shortens_a_pause(tmp_path, monkeypatch):
    monkeypatch.setattr(psutil, "sensors_temperatures", lambda: {"k10temp": [SimpleNamespace(current=91.0)]})
    now = [1e9]
    made = Steering(PeerConfig(max_temperature=85), tmp_path, clock=lambda: now[0])
    made.read_sensors()
    assert "91 C" in Steering(PeerConfig(), tmp_path, clock=lambda: now[0]).pause_reason()
    now[0] += COOL_DOWN_S
    assert not made.pause_reason()
    made.pause()
    made.read_sensors()
    assert f"until swarm resume --home {tmp_path}:" in made.pause_reason()


@pytest.mark.parametrize("plugged", [True, False, None])
def test_battery_pauses_only_if_configured(tmp_path, monkeypatch, plugged):
    monkeypatch.setattr(psutil, "sensors_battery", lambda: SimpleNamespace(power_plugged=plugged))
    made = Steering(PeerConfig(), tmp_path)
    made.read_sensors()
    assert not made.pause_reason()
    made.set_limits({"on_battery": "pause"})
    assert ("plugged in" in made.pause_reason()) == (plugged is False)


def test_a_game_pauses_and_the_desktop_does_not(tmp_path, monkeypatch):
    lines = ["# gpu pid type sm mem command", "# Idx # C/G % % name", f"0 {os.getpid()} C 99 40 python", "0 7 G - - X"]
    monkeypatch.setattr(sensors, "_nvidia_smi", lambda *arguments: lines)
    made = Steering(PeerConfig(on_busy_gpu="pause"), tmp_path)
    made.read_sensors()
    assert not made.pause_reason()
    lines.append("0 8 C+G 45 9 game")
    made.read_sensors()
    assert "game uses the GPU" in made.pause_reason()


def test_a_peer_rests_only_in_a_pause_by_its_hours_that_no_command_or_battery_overrides(tmp_path, monkeypatch):
    made = Steering(PeerConfig(hours="22:00-07:00", on_battery="pause"), tmp_path)
    monkeypatch.setattr(steering, "minute_of_day", lambda: 23 * 60)
    assert not made.is_resting()
    monkeypatch.setattr(steering, "minute_of_day", lambda: 12 * 60)
    made.pause(COOL_DOWN_S, why="a game uses the GPU")
    assert made.is_resting()
    made.pause()
    assert not made.is_resting()
    made.resume()
    for is_on_battery in True, False:
        monkeypatch.setattr(sensors, "is_on_battery", lambda is_on_battery=is_on_battery: is_on_battery)
        made.read_sensors()
        assert made.is_resting() != is_on_battery
    made.set_limits({"outside_hours": "offline"})
    assert made.pause_reason() and not made.is_resting()
