"""The command that a person used before resumes the run, whichever of the other peers are online."""

import asyncio
import io
import threading
import time

import pytest

from swarm.cli import remove
from swarm.config import PeerConfig
from swarm.errors import JoinError, NobodyAnswers
from swarm.events import Bus
from swarm.features import run_callbacks
from swarm.home.home import Home
from swarm.network.discovery import join
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.join import joining
from swarm.peer.options.kept_invitation import with_kept_invitation
from swarm.shared_data.text_exchange import TextFetcher
from tests.swarm.support import QUICK, own_ports, peers_in_process, wait_until, write_run

WAIT_S = 60.0
pytestmark = pytest.mark.slow


def started(peer, *, trains=True):
    peer.join()
    peer.participant.start() if trains else peer.participant.start_averaging()
    return peer


def stopped(peer):
    peer.participant.leave()
    peer.close()


def owner_options(folder, access="invite"):
    file = write_run(folder, access={"join": access}, share_text=True, averaging=QUICK)
    return {"new_swarm": True, "run": str(file), "listen": [f"/ip4/127.0.0.1/tcp/{own_ports()}"]}


def join_options(owner):
    words = invite_line(owner.home, owner.participant.run, until=time.time() + 3600).command.split()
    return {"initial_peers": owner.maddrs, "ticket": words[-1] if "--ticket" in words else None, "data": None}


@pytest.mark.nightly
@pytest.mark.parametrize("access", ["invite", "open"])
def test_the_first_commands_resume_through_any_known_peer(tmp_path, access, capsys):
    with peers_in_process() as make:
        start = owner_options(tmp_path, access)
        owner = started(make(tmp_path / "owner", **start), trains=False)
        line = join_options(owner)
        ada = started(make(tmp_path / "ada", name="ada", **line))
        bob = started(make(tmp_path / "bob", **join_options(owner)))
        ada_id = ada.participant.network.peer_id
        wait_until(lambda: ada_id in owner.participant.contributors()[0], timeout_s=WAIT_S, what="Ada's first round")
        wait_until(lambda: ada_id in owner.participant.contributors()[1], timeout_s=WAIT_S, what="Ada's name")
        if access == "open":  # there, a peer that has never contributed to the owner's state is a stranger
            bob_id = bob.participant.network.peer_id
            wait_until(lambda: bob_id in owner.participant.contributors()[0], timeout_s=WAIT_S, what="Bob's round")
        assert ada.participant.averager.gate.may_serve()
        stopped(owner)
        stopped(ada)

        ada = started(make(tmp_path / "ada", **line))
        assert bob.participant.network.peer_id in ada.participant.network.directory.alive()
        assert ada.participant.averager.gate.may_serve()
        stopped(ada)
        bob.participant.trainer.stop()
        tokens = bob.participant.swarm_tokens()

        owner = make(tmp_path / "owner", **start)
        owner.join()
        assert owner.participant.swarm_tokens() >= tokens, "it has the newest model before it trains"
        owner.close()
        bob.close()

        ada = started(make(tmp_path / "ada", **line))
        assert not ada.participant.averager.gate.may_serve(), "Bob has trained on after she left"
        ada.close()
        assert remove.main(["ada", "--home", str(tmp_path / "owner"), "--join-timeout-s", "1"]) == 0
        assert f"{ada_id} is removed" in capsys.readouterr().out


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.nightly
def test_a_friend_keeps_the_invitation_and_waits_for_an_owner_who_comes_and_goes(tmp_path, monkeypatch):
    monkeypatch.setattr(join, "FIRST_TRY_S", 1.0)
    with peers_in_process() as make, Home.open(tmp_path / "ada") as home:
        start, events, bus = owner_options(tmp_path), [], Bus()
        owners = [started(make(tmp_path / "owner", **start), trains=False)]
        line = join_options(owners[0])
        owners[0].close()
        mine = {"home": str(home.path), "listen": ["/ip4/127.0.0.1/tcp/0"], "device": "cpu", "threads": 1}
        with pytest.raises(NobodyAnswers, match="to start their peer, then repeat this command"):
            joining.join_swarm(PeerConfig(**mine, **line, join_timeout_s=1), home, bus, run_callbacks())

        def bring_the_owner_back(event):
            events.append(event)
            if event.kind == "activity" and event.state == "waiting":
                threading.Thread(target=lambda: owners.append(started(make(tmp_path / "owner", **start)))).start()

        async def lose_the_owner(fetcher, *arguments):
            monkeypatch.setattr(TextFetcher, "fetch_manifest", fetch_manifest)
            await asyncio.to_thread(wait_until, lambda: len(owners) == 2, timeout_s=WAIT_S, what="the owner")
            await asyncio.to_thread(owners[1].close)
            await asyncio.sleep(1)
            raise JoinError("no peer has sent the shared text of this run")

        fetch_manifest = TextFetcher.fetch_manifest
        monkeypatch.setattr(TextFetcher, "fetch_manifest", lose_the_owner)
        monkeypatch.setattr("sys.stdout", Terminal())
        bus.listen(bring_the_owner_back)
        friend = joining.join_swarm(with_kept_invitation(PeerConfig(**mine), home), home, bus, run_callbacks())
        friend.close()
        assert friend.run.run_id == owners[0].participant.run.run_id and len(owners) == 3
        assert any("left while this one joined" in event.text for event in events if event.kind == "warning")
        assert with_kept_invitation(PeerConfig(**mine), home) == PeerConfig(**mine)
