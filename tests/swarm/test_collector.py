"""An owner gets the model of a run without holding all of it, or any of it."""

import json
import shutil

import pytest

from swarm.checkpoint.amendment_file import kept_versions
from swarm.checkpoint.scores.scorecard import read_scorecard
from swarm.cli import export, invite
from swarm.cli import run as run_command
from swarm.home.run_store import RunStore
from swarm.peer.result.result_file import load_result
from tests.swarm.support import Swarm, peers_in_process, wait_until
from tests.swarm.test_mailbox_runs import WAIT_S, invitation_of, train, warnings, write_private_run
from tests.unit.inference.support import adapted

pytestmark = pytest.mark.slow


def exported_digests(home, capsys, *source):
    capsys.readouterr()
    assert export.main([str(home / "exported"), *(source or ["--home", str(home)]), "--json"]) == 0
    return json.loads(capsys.readouterr().out)["digests"]


def joined(make, home, **config):
    peer = make(home, **config)
    peer.join()
    peer.participant.start_averaging()
    return peer


def wait_for_spares(owner, friend):
    def are_current():
        own = owner.participant.status()
        return all(own.spare(index) == tip for index, tip in friend.participant.status().held().items())

    wait_until(are_current, timeout_s=WAIT_S, what="spare copies")


@pytest.mark.nightly
@pytest.mark.parametrize("parts", [["0:2"], ["0:1", "1:2"]], ids=["whole", "stages"])
def test_an_owner_without_memory_for_a_fragment_gets_the_result_and_its_score(tmp_path, capsys, parts):
    file = write_private_run(tmp_path, adapted(tmp_path / "model"), total_tokens=3000)
    with Swarm(tmp_path) as swarm:
        owner = swarm.start_peer("--new-swarm", "--run", file, "--max-memory", "750MB", "--name", "owner")
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        shutil.rmtree(tmp_path / "model")
        peers = [owner]
        for name, part in zip(("ada", "bob"), parts, strict=False):
            assert invite.main(["--home", str(owner.home)]) == 0
            line = capsys.readouterr().out.split()
            peers.append(swarm.start_peer(*line[line.index("--initial-peers") :], "--name", name, "--fragments", part))
        swarm.wait_for(lambda: all("left" in peer.newest for peer in peers), timeout_s=2 * WAIT_S, what="the end")
        assert not any(peer.process.wait(WAIT_S) for peer in peers)
    assert any("only your friends will train" in text for text in owner.warnings)
    card, *others = (read_scorecard(RunStore(next(peer.home.glob("runs/*")))) for peer in peers)
    assert card.scores and card.measured_by == ("ada" if len(parts) == 1 else "owner") and others == [card] * len(parts)
    assert sorted(one.name for one in card.contributors) == ["ada", "bob"][: len(parts)]
    assert exported_digests(owner.home, capsys) == exported_digests(peers[1].home, capsys) == card.digests


@pytest.mark.nightly
@pytest.mark.parametrize("lora", [{"rank": 2}, None])
def test_friends_train_at_different_times_through_an_owner_who_does_not_train(tmp_path, capsys, monkeypatch, lora):
    changes = adapted(tmp_path / "model")
    changes["model"]["lora"] = lora
    with peers_in_process() as make:
        file = write_private_run(tmp_path, changes)
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file, role="rendezvous")
        ada = joined(make, tmp_path / "ada", **invitation_of(owner))
        status = ada.participant.network.directory.alive()[owner.participant.network.peer_id]
        assert status.collects and status.role == "trainer"
        assert owner.participant.config.role == "rendezvous" and not ada.participant.status().collects
        assert "spare copy" not in warnings(ada)
        tips = train(ada)
        wait_for_spares(owner, ada)
        ada.close()
        assert exported_digests(owner.home.path, capsys) == (digests := exported_digests(ada.home.path, capsys))
        owner.participant.leave()
        owner.close()
        assert not kept_versions(RunStore(owner.participant.entry.folder), owner.participant.run), (
            "it cannot serve a rollback"
        )
        owner = joined(make, tmp_path / "owner", role="rendezvous")
        monkeypatch.setenv("SWARM_HOME", str(owner.home.path))
        assert exported_digests(tmp_path, capsys, "--initial-peers", *owner.maddrs) == digests
        assert joined(make, tmp_path / "bob", **invitation_of(owner)).tips() == tips


@pytest.mark.nightly
def test_the_result_of_a_stopped_run_includes_the_spare_copies_of_a_stage_that_left(tmp_path, capsys):
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=write_private_run(tmp_path), fragments="0:1")
        ada = joined(make, tmp_path / "ada", **invitation_of(owner), fragments="1:2")
        owner.participant.start_training()
        train(ada)
        wait_for_spares(owner, ada)
        owner.participant.leave()
        digests = [peer.participant.averager.states()[0].digest for peer in (owner, ada)]
        ada.close()
        owner.close()
        assert exported_digests(owner.home.path, capsys) == digests
        assert run_command.main(["stop", "--home", str(owner.home.path), "--join-timeout-s", "1"]) == 0
        peer = joined(make, tmp_path / "owner", fragments="0:1").participant
        handover = peer.retire()
        handover.fetch()
        assert (
            not handover.agreement().missing_fragments
            and load_result(RunStore(peer.entry.folder), peer.run).weights[0] == digests
        )


@pytest.mark.nightly
def test_the_result_of_a_stopped_stage_does_not_include_initial_weights(tmp_path):
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=write_private_run(tmp_path))
        owner.close()  # its checkpoint of fragment 1 becomes a spare copy
        peer = (owner := joined(make, tmp_path / "owner", fragments="0:1")).participant
        assert peer.status().spare(1).tokens == 0
        peer.averager.trained(100)
        peer.leave()
        owner.close()
        assert run_command.main(["stop", "--home", str(owner.home.path), "--join-timeout-s", "1"]) == 0
        peer = joined(make, tmp_path / "owner", fragments="0:1").participant
        assert peer.retire().agreement().missing_fragments == [1] and peer.swarm_tokens() == 100
