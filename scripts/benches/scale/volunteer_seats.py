"""The speed of a run with many volunteers, of whom a tenth have GPUs and the others are 30 times slower.

    python -m benches.scale.volunteer_seats

The product's functions decide who applies, is endorsed, has a trial and keeps a seat. There is no model and no network:
a round gives each trainer tokens in proportion to its speed, and a newcomer downloads for `DOWNLOAD_ROUNDS`. Volunteers
leave and return at random. Speeds are those of the default method, in GPUs.
"""

import argparse
import json
import random
import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field

from simulators.week.sizes import SIZES, real_run
from swarm.averaging.methods import method_of
from swarm.averaging.round import admission
from swarm.averaging.state.roster import Roster, RoundOutcome, next_roster
from swarm.config import RunConfig
from swarm.network.wire.keys import Keypair

SLOWDOWN = 30
DOWNLOAD_ROUNDS = 4
STAY_ROUNDS = 200
ABSENCE_ROUNDS = 50
"""the means of exponential distributions"""
JITTER = 0.2
"""of a trainer's tokens from round to round, and of the speed that it announces"""


@dataclass
class Crowd:
    run: RunConfig
    speeds: dict[str, float]
    announced: dict[str, float]
    rng: random.Random
    online: set[str]
    roster: Roster | None = None
    listed_rounds: dict[str, int] = field(default_factory=dict)
    downloads: int = 0

    def trainers(self) -> list[str]:
        peers = self.speeds if self.roster is None else self.roster.with_role("trainer")
        return [peer_id for peer_id in peers if peer_id in self.online]

    def worth(self, peers: Iterable[str]) -> float:
        speeds = [self.speeds[peer_id] for peer_id in peers]
        tokens = [speed * self.run.averaging.tokens_per_round for speed in speeds]
        return max(speeds) * method_of(self.run).pace.speed_up(tokens)

    def come_and_go(self) -> None:
        for peer_id in self.speeds:
            if self.rng.random() < 1 / (STAY_ROUNDS if peer_id in self.online else ABSENCE_ROUNDS):
                self.online ^= {peer_id}

    def play_round(self) -> None:
        usual = self.run.averaging.tokens_per_round * self.rng.uniform(1, 2)
        tokens = {p: round(usual * self.speeds[p] * self.rng.uniform(1 - JITTER, 1 + JITTER)) for p in self.trainers()}
        following = {peer_id for peer_id, rounds in self.listed_rounds.items() if rounds >= DOWNLOAD_ROUNDS}
        signers = (following & self.online) | tokens.keys()
        outcome = RoundOutcome(f"{self.rng.getrandbits(256):064x}", signers, tokens.keys(), self._endorsed(), tokens)
        self.roster = next_roster(self.run, self.roster, outcome)
        listed = self.roster.peers if self.roster else []
        self.downloads += sum(peer_id not in self.listed_rounds and peer_id not in tokens for peer_id in listed)
        self.listed_rounds = {peer_id: self.listed_rounds.get(peer_id, 0) + 1 for peer_id in listed}

    def _endorsed(self) -> list[str]:
        roster = self.roster
        if roster is None:
            return []
        to_beat = admission.flops_to_beat(self.run, roster, self.announced)
        challengers = {p for p in self.online if admission.is_challenger(roster, p, self.announced[p], to_beat)}
        limit = admission.winning_ticket(self.run, roster, len(self.online))
        odds = dict.fromkeys(challengers, admission.CHALLENGER_ODDS)
        applicants = [p for p in self.online - set(roster.peers) if roster.ticket(p) < limit * odds.get(p, 1)]
        ranked = sorted(applicants, key=roster.ticket)
        return admission.chosen_by_speed(self.run, roster, ranked, challengers) if roster.by_speed else ranked


def crowd_of(run: RunConfig, volunteers: int, *, seed: int) -> Crowd:
    """Only the laptops are there at the start."""
    rng = random.Random(seed)
    ids = [Keypair(f"{number:32}".encode()).peer_id for number in range(volunteers)]
    speeds = {peer_id: 1 / SLOWDOWN if number % 10 else 1.0 for number, peer_id in enumerate(ids)}
    announced = {peer_id: speed * rng.uniform(1 - JITTER, 1 + JITTER) for peer_id, speed in speeds.items()}
    return Crowd(run, speeds, announced, rng, {peer_id for peer_id, speed in speeds.items() if speed < 1})


def measure(crowd: Crowd, rounds: int) -> dict[str, float]:
    reached = []
    possible = []
    for _ in range(rounds):
        crowd.come_and_go()
        reached.append(crowd.worth(crowd.trainers()))
        possible.append(crowd.worth(sorted(crowd.online, key=crowd.speeds.get)[-crowd.run.averaging.seats :]))
        crowd.play_round()
    return {
        "gpus": round(statistics.fmean(reached), 1),
        "fastest": round(statistics.fmean(possible), 1),
        "ratio": round(sum(reached) / sum(possible), 3),
        "downloads_per_round": round(crowd.downloads / rounds, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--volunteers", type=int, nargs="+", default=[30, 100, 300])
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=1000)
    options = parser.parse_args()
    run = real_run(SIZES["124M"]).run
    for seed in range(options.seeds):
        for volunteers in options.volunteers:
            figures = measure(crowd_of(run, volunteers, seed=seed), options.rounds)
            print(json.dumps({"seed": seed, "volunteers": volunteers, **figures}), flush=True)


if __name__ == "__main__":
    main()
