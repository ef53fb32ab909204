"""What somebody without a part in the run may ask of a peer that trains, and how many of them are no obstacle, over
real links."""

import asyncio
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from hivemind.p2p import PeerID

from swarm.data.base.batch import Batch
from swarm.errors import PeerRefused
from swarm.network.network import Network
from swarm.network.transport.greeting import write_greeting
from swarm.network.transport.incoming_requests import Answer, RemoteMethod
from swarm.network.transport.link import Link
from swarm.network.wire.records import Status
from swarm.observer import Observer
from swarm.pipeline import microbatch_codec
from swarm.pipeline.messages import MicrobatchRequest
from tests.swarm.network_support import OFTEN, key_of, sealed, store
from tests.swarm.support import GPTJ, peers_in_process, wait_until, write_run

JOINS_S = 60.0


@pytest.mark.slow
def test_an_observer_may_ask_for_a_loss_and_not_for_training(tmp_path: Path) -> None:
    run = write_run(tmp_path)
    with peers_in_process() as make:
        peer = make(tmp_path / "peer", new_swarm=True, run=str(run))
        peer.join()
        peer.participant.start()
        trainer = peer.participant.trainer
        with Observer(peer.maddrs) as observer:
            network, peer_id = observer.network, peer.participant.network.peer_id

            def ask(*, length: int, train: bool) -> float:
                batch = Batch(torch.zeros(1, length, dtype=torch.int64))
                asked = MicrobatchRequest(
                    origin=network.peer_id, number=length, start=0, sequences=1, length=length, train=train
                )
                body = microbatch_codec.encode_batch(batch, vocabulary=257)
                header, _ = network.run(
                    network.endpoint.call(
                        peer_id, "microbatch", asked.model_dump(), body, deadline_s=30.0, maddrs=peer.maddrs
                    )
                )
                return float(header["loss"])

            with pytest.raises(PeerRefused, match="only peers that train"):
                ask(length=32, train=True)
            assert ask(length=GPTJ["n_positions"], train=False) > 0  # type: ignore[arg-type]
            with pytest.raises(PeerRefused, match="rows of 65 tokens"):
                ask(length=65, train=False)
        tokens = trainer.tokens
        wait_until(lambda: trainer.tokens > tokens, timeout_s=30, what="training goes on")
        assert trainer.error is None


class IdleKeys:
    """Say that they train a run and hold its newest version, at an address where nobody is, and answer no opening."""

    def __init__(self, network: Network, like: Status, count: int) -> None:
        """`like`: what the peer of `network`, with which they are linked, says of itself."""
        self._network = network
        self._statuses = {
            name: like.model_copy(update={"name": name, "maddrs": [f"/ip4/127.0.0.1/tcp/1/p2p/{key_of(name)}"]})
            for name in (f"idle {number}" for number in range(count))
        }
        self._links = network.run(self._link_all())
        at, expires = f"{like.run_id}/peers", time.time() + 300.5
        for name, status in self._statuses.items():
            record = sealed(status.model_dump_json(exclude_defaults=True), name=name, at=at, expires=expires)
            store(network, at=at, value=record, expires=expires, signer=name)

    async def _link_all(self) -> list[Link]:
        return await asyncio.gather(*(self._link(name, status) for name, status in self._statuses.items()))

    async def _link(self, name: str, status: Status) -> Link:
        ours, theirs = [await asyncio.open_connection(sock=end) for end in socket.socketpair()]
        stranger = SimpleNamespace(peer_id=PeerID.from_base58(key_of(name)), addr="/ip4/127.0.0.1/tcp/1")
        self._network.endpoint._background.spawn(self._network.endpoint._on_stream(stranger, *ours))
        link = Link(self._network.peer_id, *theirs, {"open": RemoteMethod(self._be_silent, OFTEN)})
        link.greeted = True
        await link.call("hello", self._hello(name), deadline_s=30.0)
        await link.call("status", {"status": status.model_dump(exclude_defaults=True)}, deadline_s=30.0)
        return link

    def _hello(self, name: str) -> dict:
        proof = self._network.membership.credential(key_of(name))  # it has the line
        return write_greeting(session=name, now=time.time(), ticket=proof, hints={})

    async def _be_silent(self, *_: object) -> Answer:
        await asyncio.Event().wait()
        return {}, b""

    def close(self) -> None:
        for link in self._links:
            self._network.call_soon(link.close)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("count", [10, 200])
@pytest.mark.slow
def test_a_friend_joins_among_idle_keys(tmp_path: Path, count: int) -> None:
    run = write_run(tmp_path)
    with peers_in_process() as make:
        first = make(tmp_path / "first", new_swarm=True, run=str(run))
        first.join()
        first.participant.start()
        wait_until(lambda: min(version for version, _ in first.tips()) > 0, timeout_s=60, what="the first rounds")
        network = first.participant.network
        idle = IdleKeys(network, network.directory._my_status(), count)
        assert len(network.directory.alive()) == count
        friend, began = make(tmp_path / "friend", initial_peers=first.maddrs), time.monotonic()
        friend.join()
        friend.participant.start()
        wait_until(
            lambda: min(version for version, _ in friend.tips()) > 0,
            timeout_s=began + JOINS_S - time.monotonic(),
            what="what the first peer has trained",
        )
        idle.close()
