"""Real peers in a run with fewer seats than peers."""

import pytest

from swarm.events import Activity, Warning
from tests.swarm.support import peers_in_process, wait_until, write_run

WAIT_S = 120


def activity_of(peer):
    return [event for event in peer.events if isinstance(event, Activity)][-1]


@pytest.mark.nightly
def test_peers_without_a_seat_say_so_do_not_train_and_take_over_a_free_seat(tmp_path):
    def with_duty(duty):
        return [peer for peer in peers if peer.participant.status().duty == duty]

    def version():
        return owner.tips()[0][0]

    def advance(versions):
        wanted = version() + versions
        wait_until(lambda: version() >= wanted, timeout_s=WAIT_S, what=f"version {wanted}")

    with peers_in_process() as make:
        file = write_run(tmp_path, averaging={"seats": 2, "min_round_s": 2.0})
        owner = make(tmp_path / "owner", new_swarm=True, run=str(file), no_validation=True)
        owner.join()
        owner.participant.start_averaging()
        peers = [owner, *(make(tmp_path / f"friend-{number}", initial_peers=owner.maddrs) for number in range(4))]
        for peer in peers[1:]:
            peer.join()
            peer.participant.start_averaging()
        for peer in peers:
            peer.participant.start_training()

        def is_seated():
            return [len(with_duty(duty)) for duty in ("training", "following", "applying")] == [2, 2, 1]

        wait_until(is_seated, timeout_s=WAIT_S, what="two trainers, two in the reserve and one applicant")
        advance(2)  # until all openers have heard who has no seat
        idle, [last] = [*with_duty("following"), *with_duty("applying")], with_duty("applying")
        averager = last.participant.averager

        def is_applying_a_commit():
            fragments = averager._fragments.values()
            return any(one.rounds.is_in_round() or averager._follower.is_busy(one) for one in fragments)

        wait_until(lambda: not is_applying_a_commit(), timeout_s=WAIT_S, what="the end of the applicant's last round")
        trained, tips = [peer.participant.trainer.tokens for peer in idle], last.tips()
        advance(3)
        assert [peer.participant.trainer.tokens for peer in idle] == trained and last.tips() == tips
        for peer in idle:
            assert activity_of(peer).state == "waiting" and "for a seat: 2 peers train" in activity_of(peer).text
            assert not any(peer.participant.averager.pending())

        wait_until(lambda: last.participant.averager.standby.tokens, timeout_s=WAIT_S, what="a notice")
        last.participant.leave()
        assert any("had no seat" in event.text for event in last.events if isinstance(event, Warning))
        [friend] = [peer for peer in with_duty("training") if peer is not owner]
        friend.participant.leave()
        for peer in (last, friend):
            peer.close()
            peers.remove(peer)
        wait_until(lambda: len(with_duty("training")) >= 2, timeout_s=WAIT_S, what="the reserve to take the seat")
        successor = next(peer for peer in with_duty("training") if peer is not owner)
        tokens = successor.participant.trainer.tokens
        wait_until(lambda: successor.participant.trainer.tokens > tokens, timeout_s=WAIT_S, what="its first step")
        wait_until(lambda: activity_of(successor).state == "training", timeout_s=WAIT_S, what="its screen")
        wait_until(lambda: successor.tips() == owner.tips(), timeout_s=WAIT_S, what="one model")
