"""Plays the end of a run with the product's rules and driver (peer/result/), on a simulated clock.

First the peers complete the run at different times, lose messages, and crash between any two actions. Then those that
are left are started together. Each process must end unless it waits for an absent owner, the owner's signature on a run
of full length must be final, and the peers that meet must end with the same weights. Weights are only digests here.
"""

import hashlib
import math
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from simulators.faults.harm import Broken
from swarm.config import AccessConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Validation
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip
from swarm.peer.result.agreement import MAX_STRANGER_S, ResultAgreement
from swarm.peer.result.ending import LAST_ACTIONS, Action, EndingDriver, EndingEffects, EndingView
from swarm.peer.result.result_file import RunResult

RUN_TOKENS = 1000
DRAWN_KEYS = [Keypair(bytes([number]) * 32) for number in range(1, 6)]
LONGEST_ACTION_S = {Action.SAVE: 30.0, Action.FETCH: 5.0, Action.SCORE: 10.0, Action.WAIT: 4.0}
SHORT_ACTION_S = 0.1
ARRIVALS_S = 40.0
LOST_SHARE = 0.1


@dataclass(frozen=True)
class Ending:
    """A complete run, and the result that each of its peers would propose."""

    seed: int
    run: RunConfig
    proposals: Sequence[tuple[Keypair, RunResult]]
    total_tokens: int
    is_stopped: bool = False


class EndingPeer(EndingEffects):
    """Only `result`, `held` and `is_stored` outlive a process."""

    def __init__(self, swarm: EndingSwarm, key: Keypair, result: RunResult) -> None:
        self._swarm = swarm
        self._key = key
        self.id = key.peer_id
        self.is_stored = False
        self.is_patient = swarm.rng.random() < 0.3
        self.due_at = math.inf
        self.is_online = False
        self._adopt(result, [index for index, tip in enumerate(result.final) if tip is not None])

    def start(self) -> None:
        self.is_online = True
        self.is_serving = False
        self.driver = EndingDriver(self)
        self.offers: dict[str, RunResult] = {}
        self._told: dict[str, RunResult] = {}
        self._has_returned = self.is_stored
        self._began = self._swarm.now
        self.progress_at = self._swarm.now

    def agreement(self) -> ResultAgreement:
        swarm = self._swarm
        return ResultAgreement(
            swarm.ending.run,
            self.id,
            self.result,
            self.held,
            partners={peer.id: peer.status for peer in swarm.online() if peer is not self},
            offers=self.offers,
            told=self._told,
            total_tokens=swarm.ending.total_tokens,
            elapsed_s=swarm.now - self._began,
            idle_s=swarm.now - self.progress_at,
            is_stopped=swarm.ending.is_stopped,
        )

    def view(self) -> EndingView:
        return EndingView(
            self.agreement() if self.is_stored else None,
            has_returned=self._has_returned,
            is_patient=self.is_patient,
            can_unload=not self._has_returned,
        )

    def perform(self, action: Action, view: EndingView) -> None:
        match action:
            case Action.PROPOSE if not self.is_stored:
                self.is_stored = True
                self._began = self._swarm.now
                self.progress_at = self._swarm.now
            case Action.EXCHANGE:
                self._exchange()
            case Action.FETCH if view.agreement:
                self._fetch(view.agreement)
            case Action.SIGN:
                self._adopt(self.result.signed_by(self._key, self._swarm.ending.run), self.held)
                self._swarm.check_signature(self)
            case Action.SERVE:
                self.is_serving = True

    def _exchange(self) -> None:
        for other in self._swarm.online():
            is_current = self._told.get(other.id) is self.result and other.id in self.offers
            if other is self or is_current or self._swarm.loses_message():
                continue
            other.offers[self.id] = self.result
            if not self._swarm.loses_message():
                self._told[other.id] = self.result
                if other.is_stored:
                    self.offers[other.id] = other.result

    def _fetch(self, agreement: ResultAgreement) -> None:
        own = {*self.result.final, *self.result.best}
        for result in agreement.candidates():
            lacking = [(i, tip) for tips in (result.final, result.best) for i, tip in enumerate(tips) if tip not in own]
            is_available = all(agreement.donors(index, tip.digest) for index, tip in lacking if tip is not None)
            if is_available and not self._swarm.loses_message():
                if result != self.result:
                    self._adopt(result, agreement.wanted_fragments(result))
                return

    def _adopt(self, result: RunResult, held: list[int]) -> None:
        self.result = result
        self.held = held
        self.progress_at = self._swarm.now
        self.status = self._swarm.leaving_status.model_copy(update={"tips": result.final})


class EndingSwarm:
    def __init__(self, ending: Ending) -> None:
        self.ending = ending
        self.rng = random.Random(f"ending {ending.seed}")
        self.now = 0.0
        self.counts = Counter[str]()
        """How often each action and each fault has occurred"""
        self.leaving_status = Status(run_id=ending.run.run_id, name="", role="trainer", leaving=True)
        self._peers = [EndingPeer(self, key, result) for key, result in ending.proposals]
        self._has_faults = True
        self._signed: list[RunResult] = []

    def online(self) -> list[EndingPeer]:
        return [peer for peer in self._peers if peer.is_online]

    def loses_message(self) -> bool:
        return self._has_faults and self.rng.random() < LOST_SHARE

    def check_signature(self, owner: EndingPeer) -> None:
        if len(owner.held) < self.ending.run.fragments:
            raise Broken("R3: the owner has signed weights that it lacks")
        if any(earlier.tokens >= min(owner.result.tokens, self.ending.total_tokens) for earlier in self._signed):
            raise Broken("R4: the owner has replaced a final result")
        self._signed.append(owner.result)

    def play(self) -> None:
        """Raises Broken."""
        for peer in self._peers:
            if self.rng.random() < 0.7:
                peer.due_at = self.rng.uniform(0.0, ARRIVALS_S)
        self._run_until_quiet()
        self._has_faults = False
        returning = [peer for peer in self._peers if peer.is_online or self.rng.random() < 0.85]
        for peer in returning:
            peer.due_at = self.now
            if not peer.is_online:
                peer.start()
        self._run_until_quiet()
        has_owner = any(peer.agreement().is_owner for peer in returning)
        self.counts["absent owner"] += not has_owner
        # Without the owner's signature, strangers have no reason to believe each other.
        if has_owner or self.ending.run.is_private:
            weights = [peer.result.weights for peer in returning]
            if any(one != weights[0] for one in weights):
                raise Broken("R2: peers that have met end with different weights")

    def _run_until_quiet(self) -> None:
        deadline = self.now + 2 * MAX_STRANGER_S
        while not all(map(self._is_quiet, self._peers)):
            peer = min(self._peers, key=lambda one: one.due_at)
            self.now = peer.due_at
            if self.now > deadline:
                raise Broken("I3: an ending does not terminate")
            self._step(peer)

    def _is_quiet(self, peer: EndingPeer) -> bool:
        """Whether it has ended, or waits only for somebody who is absent."""
        if not peer.is_online:
            return peer.due_at == math.inf
        if not peer.is_serving:
            return False
        agreement = peer.agreement()
        is_stuck = agreement.missing_fragments or agreement.owner not in agreement.partners
        return agreement.owner_lacks_result and bool(is_stuck) and not agreement.awaited_peers()

    def _step(self, peer: EndingPeer) -> None:
        if not peer.is_online:
            peer.start()
        if self._has_faults and self.rng.random() < 0.02:
            self.counts["crash"] += 1
            peer.is_online = False
            peer.due_at += self.rng.choice((1.0, 20.0, math.inf))
            return
        action = peer.driver.step()
        self.counts[action.name] += 1
        longest_s = LONGEST_ACTION_S.get(action, SHORT_ACTION_S)
        if action is Action.SAVE and peer.is_stored:  # it has nothing to validate or to write
            longest_s = SHORT_ACTION_S
        peer.due_at += self.rng.uniform(0.0, longest_s)
        if action is Action.UNLOAD and not self._has_faults:  # a peer that is briefly offline could miss the meeting
            peer.start()
        elif action in LAST_ACTIONS:
            peer.is_online = False
            peer.due_at += math.inf if action is Action.EXIT else 5.0


def play_ending(ending: Ending) -> Counter[str]:
    """Returns how often each action and each fault has occurred. Raises Broken."""
    swarm = EndingSwarm(ending)
    swarm.play()
    return swarm.counts


def draw_ending(seed: int) -> Ending:
    """Stages of one history, or whole peers in up to three. The owner may be a collector without any weights."""
    rng = random.Random(f"results {seed}")
    is_private = rng.random() < 0.8
    is_stopped = is_private and rng.random() < 0.3
    has_stages = rng.random() < 0.25
    run = RunConfig(
        name="ending",
        fragments=2,
        model=ModelConfig(config={"model_type": "gptj"}),
        data=DataConfig(stdlib=True),
        train=TrainConfig(total_tokens=RUN_TOKENS, warmup_tokens=0),
        access=AccessConfig(DRAWN_KEYS[0].peer_id, "invite" if is_private else "open"),
    )
    shortest = RUN_TOKENS // 2 if is_stopped else RUN_TOKENS
    lengths = rng.sample(range(shortest, shortest + 100), 1 if has_stages else rng.randint(1, 3))
    proposals = []
    for number, key in enumerate(DRAWN_KEYS[: rng.randint(2, len(DRAWN_KEYS))]):
        tokens = rng.choice(lengths)
        final: list[Tip | None] = [*_tips(tokens)]
        scores: dict[str, object] = {}
        if number == 0 and rng.random() < 0.15:
            final = [None, None]
        elif has_stages:
            final[number % 2] = None
        elif rng.random() < 0.4:
            best = Validation(100 + number, rng.uniform(1.0, 2.0))
            scores = {"final_score": Validation(tokens, 3.0), "best": _tips(best.swarm_tokens), "best_score": best}
        proposals.append((key, RunResult(amendment=int(is_stopped), final=final).model_copy(update=scores)))
    return Ending(seed, run, proposals, RUN_TOKENS, is_stopped)


def _tips(tokens: int) -> list[Tip]:
    digests = [hashlib.sha256(f"{fragment}/{tokens}".encode()).hexdigest() for fragment in range(2)]
    return [Tip(version=1, digest=digest, tokens=tokens) for digest in digests]
