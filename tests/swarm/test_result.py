"""Real peers end with one result, and it reaches those who were away."""

import json
import random

import pytest

from swarm.checkpoint.amendment_file import load_amendment, next_amendment
from swarm.cli import evaluate
from swarm.cli.run import main as swarm_run
from swarm.home.run_store import RunStore
from swarm.inference.global_weights import from_home
from tests.swarm.support import QUICK, Swarm, own_ports, peers_in_process, write_run

pytestmark = pytest.mark.slow


def wait_for(swarm, condition):
    swarm.wait_for(condition, timeout_s=120, what="the next step of the story")


def wait_for_exit(swarm, *peers):
    wait_for(swarm, lambda: all("left" in peer.newest and peer.process.poll() == 0 for peer in peers))


def exported(peer, say=print):
    return from_home(peer.home, say=say, which="auto")


def digests(peer):
    return [state.digest for state in exported(peer).states]


def live_and_stored_loss(peer, capsys):
    losses = []
    text = ["--data", str(peer.home.parent / "text.txt")]
    for target in (["--initial-peers", *peer.last("ready", "maddrs")], [str(peer.home)]):
        capsys.readouterr()
        assert evaluate.main([*text, "--sequences", "4", "--json", *target]) == 0
        losses.append(json.loads(capsys.readouterr().out)["nats_per_token"])
    return losses


def start(swarm, number, *arguments):
    """Each home folder keeps its port, so that peers find each other after a restart."""
    return swarm.start_peer("--listen", f"/ip4/127.0.0.1/tcp/{own_ports() + number}", *arguments, number=number)


def start_together(swarm, run, *, owner=(), friend=()):
    first = start(swarm, 0, "--new-swarm", "--run", str(run), *owner)
    wait_for(swarm, lambda: "ready" in first.newest)
    second = start(swarm, 1, "--initial-peers", *first.last("ready", "maddrs"), *friend)
    return first, second


def leave_friend_alone(swarm, tmp_path, *friend_options):
    """The owner's peer stops early in an endless run. Returns both peers."""
    owner, friend = start_together(swarm, write_run(tmp_path, averaging=QUICK), friend=friend_options)
    wait_for(swarm, lambda: owner.last("round", "contributors") == 2)
    owner.process.terminate()
    wait_for_exit(swarm, owner)
    wait_for(swarm, lambda: friend.last("progress", "swarm_tokens") > 2 * owner.last("progress", "swarm_tokens"))
    return owner, friend


@pytest.mark.nightly
def test_an_owner_who_stops_the_run_is_told_of_the_newer_model_and_gets_it(tmp_path):
    with Swarm(tmp_path) as swarm:
        owner, friend = leave_friend_alone(swarm, tmp_path)
        assert swarm_run(["stop", "--home", str(owner.home)]) == 0
        wait_for_exit(swarm, friend)  # without a terminal it does not wait for the owner
        assert "has not reached the owner" in " ".join(friend.last("complete", "summary"))
        owner, notes = start(swarm, 0), []
        wait_for_exit(swarm, owner)
        assert "is behind" in owner.warnings[-1] and exported(owner, notes.append).missing_tokens > 0
        assert "a friend has the newer one" in notes[0]

        friend = start(swarm, 1, "--wait-for-owner", "yes")
        wait_for(swarm, lambda: "to fetch the finished model; Ctrl+C quits" in friend.last("activity", "text", ""))
        owner = start(swarm, 0)
        wait_for_exit(swarm, owner, friend)
    assert digests(owner) == digests(friend) and exported(owner).missing_tokens == 0


@pytest.mark.nightly
def test_a_stop_of_an_open_run_does_not_replace_the_further_work_of_an_absent_friend(tmp_path):
    with Swarm(tmp_path) as swarm:
        owner, friend = leave_friend_alone(swarm, tmp_path)
        friend.process.terminate()
        wait_for_exit(swarm, friend)
        further = digests(friend)
        assert swarm_run(["stop", "--home", str(owner.home), "--join-timeout-s", "1"]) == 0
        owner = start(swarm, 0, "--stay", "--no-validation")
        wait_for(swarm, lambda: "complete" in owner.newest)
        friend = start(swarm, 1, "--stay", "--no-validation")
        wait_for(swarm, lambda: "complete" in friend.newest and "If you trust it" in " ".join(owner.warnings))
        owner.process.terminate()
        wait_for_exit(swarm, owner)
        assert digests(friend) == further != digests(owner)

        assert swarm_run(["stop", "--home", str(owner.home)]) == 0
        wait_for(swarm, lambda: "left" in friend.newest)
        friend.process.kill()  # it would restart by itself, but a fork saves the imports
        friend.process.wait()
        friend = start(swarm, 1, "--stay", "--no-validation")
        wait_for(swarm, lambda: "complete" in friend.newest)
        wait_for_exit(swarm, start(swarm, 0, "--no-validation"))
    assert digests(owner) == digests(friend) == further


@pytest.mark.nightly
def test_a_waiting_friend_unloads_the_model_and_trains_again_if_the_run_is_extended(tmp_path):
    checks = []

    def note_check(peer, event):
        checks.extend([event.get("name", "left")] if event["event"] in ("check", "left") and peer.number else [])

    with Swarm(tmp_path, on_event=note_check) as swarm:
        owner, friend = leave_friend_alone(swarm, tmp_path, "--wait-for-owner", "yes")
        assert swarm_run(["stop", "--home", str(owner.home)]) == 0
        wait_for(swarm, lambda: "to fetch the finished model" in friend.last("activity", "text", ""))
        assert not {"device", "memory"} & set(checks[checks.index("left") :])
        stopped_at = exported(friend).tokens
        assert swarm_run(["set", "--total-tokens", "200M", "--home", str(owner.home)]) == 0
        wait_for(swarm, lambda: friend.last("progress", "swarm_tokens") > stopped_at)


def test_an_amendment_that_arrives_just_before_the_end_is_stored(tmp_path):
    with peers_in_process() as make:
        peer = make(tmp_path / "home", new_swarm=True, run=str(write_run(tmp_path)))
        peer.join()
        node = peer.participant
        amendment = next_amendment(node.keypair, node.run, None, total_tokens=10**9)
        node.averager.context.amendments.take(amendment)
    assert load_amendment(RunStore(node.entry.folder)) == amendment


@pytest.mark.nightly
def test_each_stage_ends_with_the_whole_model(tmp_path):
    run = write_run(tmp_path, train={"total_tokens": 3_000}, averaging=QUICK)
    with Swarm(tmp_path) as swarm:
        peers = start_together(swarm, run, owner=("--fragments", "0:1"), friend=("--fragments", "1:2"))
        wait_for_exit(swarm, *peers)
    assert digests(peers[0]) == digests(peers[1]) and exported(peers[0]).tokens >= 3_000


@pytest.mark.nightly
def test_stages_that_stay_answer_with_the_result_also_after_a_restart(tmp_path, capsys):
    run = write_run(tmp_path, train={"total_tokens": 3_000}, averaging=QUICK, pipeline={"activation_bits": 32})
    first, second = (("--fragments", span, "--stay", "--no-validation") for span in ("0:1", "1:2"))
    with Swarm(tmp_path) as swarm:
        owner, friend = start_together(swarm, run, owner=first, friend=second)
        wait_for(swarm, lambda: "complete" in owner.newest and "complete" in friend.newest)
        live, stored = live_and_stored_loss(owner, capsys)
        assert live == pytest.approx(stored, abs=1e-4)
        friend.process.terminate()
        wait_for_exit(swarm, friend)
        friend = start(swarm, 1, *second)
        wait_for(swarm, lambda: "complete" in friend.newest)
        assert live_and_stored_loss(owner, capsys)[0] == pytest.approx(stored, abs=1e-4)


@pytest.mark.nightly
def test_a_late_friend_and_a_question_get_the_owners_best_checkpoint(tmp_path, capsys):
    rng = random.Random(0)  # random letters can only be memorized
    (tmp_path / "text.txt").write_text("".join(f"{''.join(rng.choices('abcdefgh', k=30))}\n" for _ in range(40)))
    run = write_run(
        tmp_path,
        share_text=True,
        data={"held_out_percent": 50},
        averaging=QUICK,
        train={"total_tokens": 25_000, "learning_rate": 0.005, "weight_decay": 0.0},
    )
    with Swarm(tmp_path) as swarm:
        owner = swarm.start_peer("--new-swarm", "--run", str(run), "--stay")
        wait_for(swarm, lambda: "complete" in owner.newest)
        friend = swarm.start_peer("--initial-peers", *owner.last("ready", "maddrs"))
        wait_for_exit(swarm, friend)
        live, stored = live_and_stored_loss(owner, capsys)
        assert live == pytest.approx(stored, abs=1e-4)
    assert exported(friend).is_best and exported(friend).tokens < 25_000 and digests(friend) == digests(owner)
