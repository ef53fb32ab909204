"""A swarm on a simulated clock, in which peers join, train and open rounds by themselves."""

import asyncio
import random
from dataclasses import replace

from simulators.faults.loop import play
from simulators.faults.network import Network
from simulators.faults.peer import STEP, Disk, Environment, Peer
from simulators.faults.scenario import KEYS, LAYOUTS, STARTS
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Warning
from swarm.host.hardware.retention import FULL_RETENTION

ROUND_TOKENS, STEP_TOKENS = 3200, 100
OWNER = KEYS[0]


class LiveSwarm:
    """By default one fragment. The first peer is the owner, and the others join through it."""

    def __init__(self, loop, *, total_tokens=10**9, join="open", fragments=1, default_rate=None, **averaging):
        rng = random.Random(1)
        self.run = RunConfig(
            name="live",
            fragments=fragments,
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            access=AccessConfig(OWNER.peer_id, join) if join else None,
            train=TrainConfig(
                total_tokens=total_tokens,
                batch_sequences=1,
                sequence_length=STEP_TOKENS,
                learning_rate=STEP,
                default_rate=default_rate,
            ),
            averaging=AveragingConfig(
                **{
                    "tokens_per_round": ROUND_TOKENS,
                    "outer_momentum": None if averaging.get("adaptive") else 0.0,
                    **averaging,
                }
            ),
        )
        network = self.network = Network(loop, rng, loss=0.0, twice=0.0, delay_s=0.05)
        starts = tuple(
            replace(start, buffers=start.buffers if averaging.get("long_run") else ()) for start in STARTS[:fragments]
        )
        self._around = Environment(loop, network, self.run, LAYOUTS[:fragments], starts, rng, lambda peer: None)
        self.peers = []

    def add(self, *, tokens=STEP_TOKENS, learns=1.0, every_s=1.0, holds=(0,), keep=FULL_RETENTION):
        number = len(self.peers)
        disk = Disk(known={OWNER.peer_id}, trusted=frozenset({OWNER.peer_id})) if number else Disk()
        peer = self._start(
            KEYS[number], disk, f"p{number}", tokens, every_s, newcomer=number > 0, holds=holds, keep=keep
        )
        peer.learns[holds[0]] *= learns
        self.peers.append(peer)
        return peer

    def restart(self, peer):
        again = self._start(peer.key, peer.disk, peer.name, STEP_TOKENS, 1.0, newcomer=False, holds=peer.holds)
        self.peers[self.peers.index(peer)] = again
        return again

    def _start(self, key, disk, name, tokens, every_s, *, newcomer, holds=(0,), keep=FULL_RETENTION):
        return Peer(
            self._around,
            key,
            disk,
            name=name,
            holds=holds,
            keep=keep,
            tokens=tokens,
            every_s=every_s,
            newcomer=newcomer,
        )

    async def begin(self, count=3, *, seconds=50):
        peers = [self.add() for _ in range(count)]
        await asyncio.sleep(seconds)
        return peers

    async def settle(self):
        """Stop training, and return the state that all living peers then have."""
        alive = [peer for peer in self.peers if not peer.process.dead]
        for peer in alive:
            peer.training = False
            peer.averager.begin_leaving()
        await asyncio.sleep(10)
        assert len({state_of(peer).digest for peer in alive}) == 1
        return state_of(alive[0])


def play_live(scenario, **options):
    play(lambda loop: scenario(LiveSwarm(loop, **options)), random.Random(2))


def state_of(peer):
    return peer.averager.states()[0]


def applier_of(peer):
    return peer.averager._fragments[0].applier


def warnings_of(peer):
    return [event.text for event in peer.events if isinstance(event, Warning)]
