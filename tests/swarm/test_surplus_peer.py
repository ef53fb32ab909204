"""A real friend who stands by still takes over from the owner, and gets the finished model."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from swarm.averaging.seats import surplus, trainer_count
from swarm.cli import invite
from swarm.cli.run import main as swarm_run
from swarm.peer.result.ending import EndingDriver
from swarm.peer.result.ending_effects import PeerEffects
from tests.join_support import join_config
from tests.swarm.support import GPTJ, peers_in_process, wait_until, write_run
from tests.swarm.test_invited_run import printed

pytestmark = pytest.mark.slow
WAIT_S = 120


@pytest.fixture
def start(tmp_path, monkeypatch, capsys):
    """Starts the owner first, and then invited friends. A second whole peer or a dependent stage never helps."""
    monkeypatch.setattr(trainer_count, "FEWEST_ROUND_BYTES", 0)
    monkeypatch.setattr(trainer_count, "useful_trainers", lambda *_: 1)
    monkeypatch.setattr(surplus, "SERVING_COST", 100)
    averaging = {"adaptive": True, "tokens_per_round": 1000, "max_round_s": 1.0}
    model = {"config": GPTJ | {"n_layer": 3}}
    file = write_run(
        tmp_path, access={"join": "invite"}, share_text=True, averaging=averaging, model=model, fragments=3
    )

    def start_peer(name, fragments="auto"):
        options = {"new_swarm": True, "run": str(file)}
        if name != "owner":
            config = join_config([printed(capsys, invite, "--home", tmp_path / "owner").strip()])
            options = {"initial_peers": config.initial_peers, "ticket": config.ticket, "data": None}
        peer = make(tmp_path / name, fragments=fragments, no_validation=True, **options)
        peer.join()
        peer.participant.start()
        return peer

    with peers_in_process() as make:
        yield start_peer


def wait_for_duty(peer, duty):
    wait_until(lambda: peer.participant.status().duty == duty, timeout_s=WAIT_S, what=duty)


def owner_and_surplus_friend(start, fragments="auto"):
    """The friend is several rounds behind."""
    owner = start("owner")
    friend = start("friend", fragments)
    wait_for_duty(friend, "surplus")
    wait_until(lambda: owner.tips()[0][0] > friend.tips()[0][0] + 3, timeout_s=WAIT_S, what="lone rounds")
    return owner, friend


@pytest.mark.nightly
def test_the_friend_continues_from_the_weights_of_an_owner_who_leaves(start):
    owner, friend = owner_and_surplus_friend(start)
    trained = friend.participant.trainer.tokens
    owner.participant.leave()
    last = owner.participant.averager.states()[0]
    owner.close()
    wait_until(lambda: friend.tips()[0][0] > last.version, timeout_s=WAIT_S, what="the friend's rounds")
    assert friend.participant.trainer.tokens > trained
    assert friend.participant.averager._fragments[0].applier.history.includes(last.version, last.digest)


@pytest.mark.nightly
def test_a_first_stage_says_why_it_stands_by_and_returns_for_a_last_stage(start):
    _, first = owner_and_surplus_friend(start, "0:2")
    assert surplus.TOO_FEW_LAYERS in first.participant.averager.gate.explanation()
    trained = first.participant.trainer.tokens
    start("last", "2:3")
    wait_for_duty(first, "training")
    wait_until(lambda: first.participant.trainer.tokens > trained, timeout_s=WAIT_S, what="the stage's steps")


@pytest.mark.nightly
@pytest.mark.parametrize("fragments", ["auto", "0:1", "2:3"])
def test_the_friend_downloads_the_result(start, monkeypatch, fragments):
    assert_same_result(owner_and_surplus_friend(start, fragments), monkeypatch)


def test_an_owner_with_a_first_stage_keeps_following_the_rounds(start, monkeypatch):
    owner = start("owner", "0:1")
    friend = start("friend")
    wait_for_duty(owner, "following")
    version = owner.tips()[0][0]
    wait_until(lambda: owner.tips()[0][0] > version + 5, timeout_s=WAIT_S, what="the friend's rounds")
    assert_same_result((owner, friend), monkeypatch)


def assert_same_result(peers, monkeypatch):
    monkeypatch.setattr("swarm.peer.leave.HAND_OVER_S", 3600.0)  # neither may depend on this deadline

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
