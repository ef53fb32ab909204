"""Following a run of real peers to its end, and the credit in its export."""

import json

import pytest

from swarm.cli import monitor
from swarm.cli.run import main as swarm_run
from swarm.export.provenance import Provenance
from swarm.home.run_store import RunStore
from swarm.observer import Observer
from swarm.ui.run_overview import OverviewReader
from tests.swarm.support import QUICK, Swarm, write_run
from tests.swarm.test_result import exported, start, wait_for, wait_for_exit


@pytest.mark.nightly
def test_the_monitor_follows_a_run_through_its_decay_and_a_friend_gets_the_provenance(tmp_path, capsys):
    page = tmp_path / "public" / "index.html"
    with Swarm(tmp_path) as swarm:
        run = write_run(tmp_path, train={"warmup_tokens": 0}, averaging=QUICK)
        owner = start(swarm, 0, "--new-swarm", "--run", str(run))
        wait_for(swarm, lambda: "ready" in owner.newest)
        provenance = Provenance(history="### novels")
        RunStore.of(owner.home, owner.last("ready", "run_id")).provenance.write(provenance.model_dump_json())
        friend = start(swarm, 1, "--initial-peers", *owner.last("ready", "maddrs"), "--name", "ada")
        wait_for(swarm, lambda: owner.last("round", "contributors") == 2 and "validation" in owner.newest)
        watch = ["--once", "--json", "--html", str(page), "--home", str(owner.home)]
        capsys.readouterr()
        assert monitor.main(watch) == 0
        view = json.loads(capsys.readouterr().out)
        assert view["parameters"] and view["bits_per_byte"] and not view["is_complete"]
        assert "% done" in page.read_text() and owner.last("progress", "learning_rate") > 0
        with Observer(owner.last("ready", "maddrs"), home=tmp_path / "elsewhere") as observer:
            observer.ask_everybody()
            remote = OverviewReader(observer.run, tmp_path / "elsewhere")
            assert swarm_run(["stop", "--decay", "--home", str(owner.home)]) == 0
            wait_for(swarm, lambda: remote.refresh(observer.network, ()) or "left" in owner.newest)
        wait_for_exit(swarm, owner, friend)
    assert remote.newest.is_complete
    assert remote.newest.bits_per_byte == owner.last("complete", "result")["bits_per_byte"]["after"]
    assert monitor.main([*watch, "--join-timeout-s", "1"]) == 1
    assert "<b>Complete</b>" in page.read_text() and "<td>ada</td>" in page.read_text()
    assert exported(friend).provenance == provenance and exported(friend).tokens > view["tokens"]
