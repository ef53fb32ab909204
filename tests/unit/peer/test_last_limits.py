"""A command without options keeps the limits of the last start."""

import pytest

from swarm.cli import join, start
from swarm.config import PeerConfig
from swarm.peer.options.last_limits import LIMITS_FILE, store_limits

LIMITS = {"max_memory": 1_350_000_000, "max_upload": 10**6, "hours": "22:00-07:00"}


@pytest.fixture(params=[start, join])
def started(request, tmp_path, monkeypatch):
    def run(*arguments):
        assert request.param.main(list(arguments)) == 0
        return {key: getattr(configs[-1], key) for key in LIMITS}

    configs = []
    monkeypatch.setattr(request.param, "launch", lambda config: configs.append(config) or 0)
    monkeypatch.setenv("SWARM_HOME", str(tmp_path))
    assert store_limits(PeerConfig(home=str(tmp_path), **LIMITS)) == ""
    return run


def test_a_bare_command_keeps_them_and_says_how_to_lift_them(started, tmp_path, capsys):
    assert started() == started("--home", str(tmp_path)) == started(f"--home={tmp_path}") == LIMITS
    said = " ".join(capsys.readouterr().err.split())
    assert "--max-upload 1MB" in said and "without limits" in said


def test_the_options_that_end_a_wait_keep_them(started, tmp_path):
    assert started("--alone") == started("--home", str(tmp_path), "--rebuild") == LIMITS


def test_a_peer_on_loopback_stays_there(tmp_path, monkeypatch):
    configs, network = [], {"listen": ["/ip4/127.0.0.1/tcp/0", "/ip6/::1/tcp/0"], "page": "8597", "phone": True}
    monkeypatch.setattr(start, "launch", lambda config: configs.append(config) or 0)
    store_limits(PeerConfig(home=str(tmp_path), **network))
    start.main(["--run-id", "first-0123456789ab", "--home", str(tmp_path)])
    assert {key: getattr(configs[0], key) for key in network} == network


def test_a_variable_comes_before_a_kept_limit(started, monkeypatch):
    monkeypatch.setenv("SWARM_MAX_UPLOAD", "2MB")
    assert started() == LIMITS | {"max_upload": 2 * 10**6}


def test_a_command_with_options_drops_them_and_names_them_once(started, tmp_path):
    assert not any(started("--no-validation").values())
    config = PeerConfig(home=str(tmp_path), max_memory=10**9)
    assert store_limits(config).startswith("the last start had --max-upload 1MB --hours 22:00-07:00,")
    assert store_limits(config) == ""


@pytest.mark.parametrize("content", ["", "[3]", "7", '{"max_upload": "much"}', '{"home": "/"}'])
def test_a_damaged_file_has_no_limits(started, tmp_path, content):
    (tmp_path / LIMITS_FILE).write_text(content)
    assert not any(started().values())
