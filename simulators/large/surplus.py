"""Thousands of waiting peers as rows of a table: who their neighbors are, and which notice each one has.

A row spreads notices as `RosterWatch` does, believes them by `RosterView.believes`, and draws its ticket from the real
roster. The swarm replaces a row by a `SeatPeer` as soon as its ticket wins. Lying rows offer a forged notice.
"""

import torch

from swarm.averaging.round.admission import winning_ticket
from swarm.averaging.seats.view import RosterNotice, RosterView, view_of_notice
from swarm.averaging.state.roster import lot
from swarm.config import RunConfig

CHOSEN_NEIGHBORS = 16
"""by each peer, as in the directory; it is chosen by as many"""
KEPT_DRAWS = 4


class Surplus:
    def __init__(self, run: RunConfig, ids: list[str], lies: list[bool], *, seed: int) -> None:
        """`ids`: of all peers, real ones included, by row."""
        self._run, self.ids, self.lies = run, ids, torch.tensor(lies)
        self._generator = torch.Generator().manual_seed(seed)
        chosen = [torch.randperm(len(ids), generator=self._generator) for _ in range(CHOSEN_NEIGHBORS)]
        self.neighbors = torch.stack([*chosen, *(order.argsort() for order in chosen)], dim=1)
        self.versions = torch.zeros(len(ids), dtype=torch.int64)
        """of the notice that each row has"""
        self._earlier_versions = self.versions.clone()
        self.is_real = torch.zeros(len(ids), dtype=torch.bool)
        self.encoded: dict[int, bytes] = {}
        self.num_disbelieved = 0
        """times that a row did not believe a true notice"""
        self._notices: dict[int, tuple[RosterNotice, RosterView]] = {}
        self._lots: dict[str, torch.Tensor] = {}
        """by the seed of a draw, for each row"""

    def add_notice(self, encoded: bytes) -> None:
        notice = RosterNotice.decode(encoded)
        notice.check(self._run, 0)
        self._notices[notice.version] = notice, view_of_notice(self._run, notice, 0.0)
        self.encoded[notice.version] = encoded

    def replace(self, row: int, peer_id: str) -> None:
        """A newcomer takes the place of a peer that has died."""
        self.ids[row], self.versions[row], self.is_real[row] = peer_id, 0, False
        for seed, lots in self._lots.items():
            lots[row] = lot(seed, peer_id)

    def spread(self) -> list[int]:
        """Advance by `NOTICE_PAUSE_S`: each row draws a neighbor and fetches its notice if that is newer. Returns the
        real rows that were asked, once for each request."""
        # heartbeats are half as frequent, so half of the statuses are older
        is_fresh = torch.rand(len(self.ids), generator=self._generator) < 0.5
        announced = torch.where(is_fresh, self.versions, self._earlier_versions.minimum(self.versions))
        offered, self._earlier_versions = torch.where(self.lies, 0, announced)[self.neighbors], self.versions.clone()
        is_preferred = (self.versions == 0).unsqueeze(1) & (offered > 0)  # a newcomer asks at once
        choice = (is_preferred + torch.rand(offered.shape, generator=self._generator)).argmax(dim=1, keepdim=True)
        sources = self.neighbors.gather(1, choice).squeeze(1)
        asks, newest = (offered.gather(1, choice).squeeze(1) > self.versions) & ~self.is_real, self.versions[sources]
        for old, new in sorted(set(zip(self.versions[asks].tolist(), newest[asks].tolist(), strict=True))):
            rows = asks & (self.versions == old) & (newest == new)
            if not old or self._notices[old][1].believes(self._notices[new][0], 0.0):
                self.versions[rows] = new
            else:  # a real peer would now poll its neighbors, and take what most of them have
                self.num_disbelieved += int(rows.sum())
                self.versions[rows] = 0
        return [int(row) for row in sources[asks & self.is_real[sources]]]

    def winners(self) -> torch.Tensor:
        """For each row, whether its ticket wins by the notice that it has."""
        wins = torch.zeros(len(self.ids), dtype=torch.bool)
        for version in sorted(set(self.versions.tolist())):
            if version:
                roster = self._notices[version][1].roster
                tickets = torch.stack([self._draw(seed) for seed in roster.seeds]).amin(dim=0)
                wins |= (self.versions == version) & (tickets < winning_ticket(self._run, roster, len(self.ids)))
        return wins

    def _draw(self, seed: str) -> torch.Tensor:
        if seed not in self._lots:
            self._lots = dict(list(self._lots.items())[1 - KEPT_DRAWS :])
            self._lots[seed] = torch.tensor([lot(seed, peer_id) for peer_id in self.ids], dtype=torch.float64)
        return self._lots[seed]
