"""A rendezvous peer: others join through it, it trains nothing, and trainers come and go."""

from pathlib import Path

import pytest

from swarm.cli import finish, limits, pause, resume, status
from swarm.host.libraries.installation import as_invitation
from swarm.units import format_bytes
from tests.swarm.support import QUICK, InProcessPeer, Swarm, peers_in_process, wait_until, write_run

ROUND_S = 60.0


def rounds(peer: InProcessPeer) -> list[int]:
    """The number of contributors of each round that this peer applied."""
    return [event.contributors for event in peer.events if event.kind == "round"]  # type: ignore[attr-defined]


def alive(peer: InProcessPeer) -> set[str]:
    return set(peer.participant.network.directory.alive())


@pytest.mark.slow
def test_trainers_meet_at_a_rendezvous_peer_that_never_contributes(tmp_path: Path) -> None:
    with peers_in_process() as make:

        def start(name: str, **config: object) -> InProcessPeer:
            peer = make(tmp_path / name, **config)
            peer.join()
            peer.participant.start()
            return peer

        file = write_run(tmp_path, averaging=QUICK)
        rendezvous = start("rendezvous", role="rendezvous", new_swarm=True, run=str(file))
        run = rendezvous.participant.run
        second = start("second", role="rendezvous", initial_peers=rendezvous.maddrs)
        one = start("one", initial_peers=rendezvous.maddrs)
        two = start("two", initial_peers=rendezvous.maddrs)
        assert {peer.participant.run.run_id for peer in (second, one, two)} == {run.run_id}
        wait_until(lambda: 2 in rounds(one) and 2 in rounds(two), timeout_s=ROUND_S, what="a round of both trainers")
        wait_until(lambda: alive(rendezvous) >= alive(one) - {rendezvous.participant.network.peer_id},
                   timeout_s=ROUND_S, what="all to know all")  # fmt: skip
        wait_until(lambda: rendezvous.participant.swarm_tokens() > 0, timeout_s=ROUND_S, what="it to hear of rounds")
        assert rendezvous.participant.leave_reason() is None

        one.close()  # without a word
        seen = len(rounds(two))
        wait_until(lambda: len(rounds(two)) >= seen + 2, timeout_s=ROUND_S, what="the other to go on")
        newcomer = start("newcomer", initial_peers=rendezvous.maddrs)
        seen = len(rounds(two))
        wait_until(lambda: 2 in rounds(two)[seen:] and 2 in rounds(newcomer), timeout_s=ROUND_S, what="the newcomer")

        for peer in (rendezvous, second):
            status = peer.participant.status()
            assert (status.role, status.tips, status.pending, status.tokens) == ("rendezvous", [], [], 0)
            assert not rounds(peer) and peer.participant.leave_reason() is None
            peer.participant.leave()
        assert max(rounds(one) + rounds(two) + rounds(newcomer)) == 2, "it is never a contributor"
        assert not list((tmp_path / "rendezvous" / "runs").glob("*/checkpoints/*"))


@pytest.mark.slow
def test_a_rendezvous_peer_without_a_run_takes_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Swarm(tmp_path) as swarm:
        peer = swarm.start_peer("--role", "rendezvous")
        home = ["--home", str(peer.home)]

        def wait_for(state: str) -> None:
            swarm.wait_for(lambda: peer.last("activity", "state") == state, timeout_s=ROUND_S, what=state)

        wait_for("serving")
        assert peer.last("ready", "join").split()[3:] == ["--new-swarm", "--rendezvous", *peer.last("ready", "maddrs")]
        assert as_invitation(peer.last("ready", "join")).startswith("swarm start MODEL DATA --rendezvous /ip4/")
        assert status.main(home) == limits.main([*home, "--max-upload", "1MB"]) == pause.main(home) == 0
        out = capsys.readouterr().out
        assert "serving 0 peers, and forwarding 0 links" in out and f"{format_bytes(10**6)}/s" in out
        wait_for("paused")
        assert resume.main(home) == 0
        wait_for("serving")
        assert finish.main(home) == 0 and peer.process.wait(ROUND_S) == 0
        assert not (peer.home / "runs").exists() and not list(peer.home.glob("p2p-*"))
