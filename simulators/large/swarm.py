"""A swarm of any size in one process. The founders, and every peer that applies for a seat or has one, are real
averagers whose ledgers are checked (faults/invariants.py). The others are rows of a table (surplus.py)."""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from simulators.faults.endpoint import Answer
from simulators.faults.fragments import layouts_with, starts_of
from simulators.faults.harm import BROKEN, Broken
from simulators.faults.invariants import InvariantChecker
from simulators.faults.loop import StepLoop
from simulators.faults.network import Network
from simulators.faults.peer import STEP, Disk, Environment
from simulators.large.liars import FORGED_VERSION, LIES, forged_notice
from simulators.large.peer import STEP_TOKENS, SeatPeer
from simulators.large.surplus import Surplus
from swarm.averaging.commits.messages import RoundProposal
from swarm.averaging.seats.notices import NOTICE_PAUSE_S
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.roster import Roster
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import PeerRefused
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip

STEP_S, STEPS_PER_ROUND = 2.0, 5
LAYOUT_COLUMNS = 40


class LargeSwarm:
    def __init__(
        self,
        loop: StepLoop,
        size: int,
        *,
        seats: int,
        founders: int,
        values: tuple[int, ...] = (640,),
        lying: float = 0.0,
        uplink_bytes_per_s: float = 1e6,
        total_tokens: int = 10**12,
        seed: int = 0,
        stages: tuple[tuple[int, ...], ...] = (),
        configure: Callable[[RunConfig], RunConfig] = lambda run: run,
    ) -> None:
        """`size` peers, of which the first `founders` begin the run. The very first one is its owner. `values`: of each
        fragment; rows of the table need a run with one fragment. `lying`: the share of liars. `stages`: the
        fragments that the peers hold, in turn; by default each holds all. `configure` changes the run."""
        self.loop, self.size, self.rng, self.checker = loop, size, random.Random(seed), InvariantChecker()
        self._seed, self._num_keys, self._uplink_bytes_per_s = seed, 0, uplink_bytes_per_s
        self._stages = stages or (tuple(range(len(values))),)
        self.keys = [self._new_key() for _ in range(size)]
        run = RunConfig(
            name="large",
            fragments=len(values),
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            access=AccessConfig(self.keys[0].peer_id, "open"),
            train=TrainConfig(
                total_tokens=total_tokens, batch_sequences=1, sequence_length=STEP_TOKENS, learning_rate=STEP
            ),
            averaging=AveragingConfig(
                seats=seats,
                tokens_per_round=seats * STEPS_PER_ROUND * STEP_TOKENS,
                outer_momentum=0.0,
                max_round_s=2 * STEPS_PER_ROUND * STEP_S,
            ),
        )
        self.run = configure(run)
        layouts = layouts_with(tuple(count // LAYOUT_COLUMNS for count in values))
        starts = tuple(replace(start, buffers=()) for start in starts_of(layouts))
        self.network = Network(loop, self.rng, loss=0.0, twice=0.0, delay_s=0.04)
        self._around = Environment(loop, self.network, self.run, layouts, starts, self.rng, self.checker.watch)
        lies = [row > 0 and int((row + 1) * lying) > int(row * lying) for row in range(size)]
        self._lies = lies
        self.liars = {key.peer_id for key, is_liar in zip(self.keys, lies, strict=True) if is_liar}
        self._rows = {key.peer_id: row for row, key in enumerate(self.keys)}
        self.surplus = Surplus(self.run, list(self._rows), lies, seed=seed)
        self.peers: dict[int, SeatPeer] = {}
        """the living real peers, by row"""
        self.proposals: defaultdict[tuple[int, int], list[str]] = defaultdict(list)
        """(fragment, version) -> the opener of each proposal"""
        self._old_states: dict[int, GlobalState] = {}
        """what the rows hold; empty until they join"""
        self._statuses: dict[int, Status] = {}
        self._forged = forged_notice(self.run, [self._new_key() for _ in range(seats)])
        self._stay_real: set[int] = set()
        founding = {key.peer_id for key in self.keys[:founders]}
        for row in range(founders):
            self.start(row, Disk(known=founding - {self.keys[row].peer_id}))

    def _new_key(self) -> Keypair:
        self._num_keys += 1
        return Keypair(f"{self._seed:16}{self._num_keys:16}".encode())

    # -- real peers -------------------------------------------------------------------------------------------------

    def start(self, row: int, disk: Disk | None = None) -> SeatPeer:
        """Start a real peer. Without a `disk` it has the state that the rows hold, and has joined through the owner."""
        disk = disk or Disk(states=dict(self._old_states), trusted=frozenset({self.keys[0].peer_id}))
        peer = self.peers[row] = SeatPeer(
            self._around,
            self.keys[row],
            disk,
            self,
            name=f"p{row}.{self._num_keys}.{len(self.checker.peers)}",
            holds=self._stages[row % len(self._stages)],
            uplink_bytes_per_s=self._uplink_bytes_per_s,
            every_s=STEP_S,
        )
        self.surplus.is_real[row] = True
        if self._lies[row]:
            LIES[self.rng.randrange(len(LIES))](peer, self.liars)
        for fragment in peer.averager._fragments.values():
            self._count_proposals(peer, fragment.rounds.opener)
        return peer

    def _count_proposals(self, peer: SeatPeer, opener: Any) -> None:
        attempt = opener._attempt

        def counted(proposal: RoundProposal) -> Any:
            self.proposals[proposal.fragment, proposal.version].append(peer.id)
            return attempt(proposal)

        opener._attempt = counted

    def kill(self, row: int) -> None:
        """The peer of this row dies for good. If the rows have joined, a newcomer takes its place."""
        if row in self.peers:
            self.peers.pop(row).kill()
        del self._rows[self.keys[row].peer_id]
        if self._old_states:
            key = self.keys[row] = self._new_key()
            self._rows[key.peer_id] = row
            self.liars |= {key.peer_id} if self._lies[row] else set()
            self.surplus.replace(row, key.peer_id)

    def honest(self) -> list[SeatPeer]:
        return [peer for row, peer in sorted(self.peers.items()) if not self._lies[row]]

    def state(self, fragment: int = 0) -> GlobalState:
        """The newest one of an honest peer."""
        states = [peer.averager.ledgers()[fragment].state for peer in self.honest() if fragment in peer.holds]
        return max(states, key=lambda state: state.version)

    def roster(self, fragment: int = 0) -> Roster | None:
        return self.state(fragment).control.roster

    def duties(self) -> Counter[str]:
        return Counter(peer.duty for peer in self.peers.values())

    async def advance(self, versions: int, *, limit_s: float | None = None) -> None:
        """Wait for this many more versions of the first fragment. Raises Broken where an invariant does not hold."""
        wanted, deadline = self.state().version + versions, self.loop.time() + (limit_s or 60.0 * versions)
        while self.state().version < wanted:
            if self.loop.time() > deadline:
                raise Broken(f"I3: version {self.state().version} instead of {wanted}; {dict(self.duties())}")
            await asyncio.sleep(0.5)
            if BROKEN or self.loop.problems:
                raise Broken((BROKEN or self.loop.problems)[0])
        for peer in self.honest():
            for fragment in peer.holds:
                self.checker.check(peer, fragment)

    # -- rows -------------------------------------------------------------------------------------------------------

    def join_rows(self, *, probes: int) -> None:
        """All other peers join with the present state. The last honest `probes` of them are real ones throughout."""
        self._old_states = {0: self.state()}
        self._stay_real = set([row for row in range(self.size) if not self._lies[row]][-probes:])
        self.loop.create_task(self._move_rows())

    async def _move_rows(self) -> None:
        surplus = self.surplus
        while True:
            for row, peer in self.peers.items():
                watch = peer.watch
                version = watch.notice.version if watch.notice is not None else 0
                if version and version not in surplus.encoded:
                    surplus.add_notice(watch.encoded_notice())
                surplus.versions[row] = version
            for row in surplus.spread():
                self.peers[row].serve_record()
            wins = surplus.winners()
            for row in {*wins.nonzero().flatten().tolist(), *self._stay_real} - self.peers.keys():
                self.start(row)
            for row, peer in list(self.peers.items()):
                is_idle = peer.duty == "waiting" and not any(peer.trained_in.values()) and surplus.versions[row] > 0
                if is_idle and not wins[row] and row not in self._stay_real:
                    self.peers.pop(row).kill()
                    surplus.is_real[row] = False
            await asyncio.sleep(NOTICE_PAUSE_S)

    def address_of(self, peer_id: str) -> str:
        """Each row has a network of its own."""
        row = self._rows.get(peer_id, 0)
        return f"/ip4/10.{row // 256 % 256}.{row % 256}.1/tcp/1"

    def neighbors(self, peer: SeatPeer) -> list[str]:
        rows = self.surplus.neighbors[self._rows[peer.id]].tolist()
        return [self.keys[row].peer_id for row in rows if self.keys[row].peer_id != peer.id]

    def status_of_record(self, peer_id: str) -> Status | None:
        row = self._rows.get(peer_id)
        if row is None or row in self.peers or not self._old_states:
            return None
        version = FORGED_VERSION if self._lies[row] else int(self.surplus.versions[row])
        if version not in self._statuses:
            state = self._old_states[0]
            self._statuses[version] = Status(
                run_id=self.run.run_id,
                name="row",
                role="trainer",
                duty="waiting",
                notices=[version],
                pending=[0],
                tips=[Tip(version=state.version, digest=state.digest, tokens=state.tokens)],
            )
        return self._statuses[version]

    def ask_record(self, peer_id: str, method: str) -> Answer:
        row = self._rows.get(peer_id)
        if method == "roster_notice" and row is not None:
            encoded = self._forged if self._lies[row] else self.surplus.encoded.get(int(self.surplus.versions[row]))
            if encoded is not None:
                return {}, encoded
        raise PeerRefused("a row has nothing but its notice")
