"""A real friend who stands by still takes over from the owner, and gets the finished model."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.averaging.state import trainer_count
from swarm.cli import invite
from swarm.cli.run import main as swarm_run
from swarm.participant.result.ending import EndingDriver
from swarm.peer.ending.ending_effects import PeerEffects
from tests.join_support import join_config
from tests.swarm.support import peers_in_process, wait_until, write_run
from tests.swarm.test_invited_run import printed

pytestmark = pytest.mark.ci
WAIT_S = 120


@pytest.fixture
def peers(tmp_path, monkeypatch, capsys):
    """The owner, and a surplus friend who is several rounds behind."""
    monkeypatch.setattr(trainer_count, "FEWEST_ROUND_BYTES", 0)
    monkeypatch.setattr(trainer_count, "useful_trainers", lambda *_: 1)
    averaging = {"adaptive": True, "tokens_per_round": 1000, "max_round_s": 1.0}
    file = write_run(tmp_path, access={"join": "invite"}, share_text=True, averaging=averaging)
    with peers_in_process() as make:
        owner = make(tmp_path / "owner", new_swarm=True, run=str(file), no_validation=True)
        owner.join()
        owner.participant.start()
        config = join_config([printed(capsys, invite, "--home", owner.home.path).strip()])
        friend = make(
            tmp_path / "friend", initial_peers=config.initial_peers, ticket=config.ticket, data=None, no_validation=True
        )
        friend.join()
        friend.participant.start()
        wait_until(lambda: friend.participant.status().duty == "surplus", timeout_s=WAIT_S, what="standing by")
        wait_until(lambda: owner.tips()[0][0] > friend.tips()[0][0] + 3, timeout_s=WAIT_S, what="lone rounds")
        yield owner, friend


def test_the_friend_continues_from_the_weights_of_an_owner_who_leaves(peers):
    owner, friend = peers
    trained = friend.participant.trainer.tokens
    owner.participant.leave()
    last = owner.participant.averager.states()[0]
    owner.close()
    wait_until(lambda: friend.tips()[0][0] > last.version, timeout_s=WAIT_S, what="the friend's rounds")
    assert friend.participant.trainer.tokens > trained
    assert friend.participant.averager._fragments[0].applier.history.includes(last.version, last.digest)


def test_the_friend_downloads_the_result(peers, monkeypatch):
    monkeypatch.setattr("swarm.participant.leave.HAND_OVER_S", 3600.0)  # neither may depend on this deadline

    def end(peer):
        wait_until(peer.participant.is_complete, timeout_s=WAIT_S, what="the stop")
        peer.participant.leave()
        EndingDriver(PeerEffects(peer.participant)).run()
        tips = peer.tips()
        peer.close()
        return tips

    assert swarm_run(["stop", "--home", str(peers[0].home.path)]) == 0
    with ThreadPoolExecutor() as threads:
        of_owner, of_friend = threads.map(end, peers)
    assert of_owner == of_friend != []
