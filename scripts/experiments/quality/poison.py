"""Held-out loss with poisoners among the peers, with and without robust averaging (swarm/averaging/reduce/robust.py).

Peers are simulated in lock-step (lockstep.py), and the baseline has no poisoners. A poisoner trains, follows the rounds
and reduces honestly, but falsifies every contribution.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from benches import options as common
from benches import table as tables
from benches.documents import load_documents, tokenise_documents
from benches.quality.lockstep import Peer, Simulation, average

from swarm.averaging.state.contribution import OfferedContribution
from swarm.averaging.state.drift import Drift
from swarm.averaging.state.ledger import Ledger
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.stream.concatenated_stream import held_out_windows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import PeerRefused
from swarm.model.loss import held_out_loss
from swarm.train.holding.held_model import load_states

TOKENS, QUICK_TOKENS = 300_000, 20_000
SWARMS = ("4:1", "8:3")
"""peers, and poisoners among them"""
HELD_OUT_SEQUENCES, QUICK_SEQUENCES = 400, 40
CLEAN = "none"
UNHEARD = "NaN"
"""Every decoder rejects this contribution, so the round continues without it"""

Attack = Callable[[torch.Tensor, list[torch.Tensor]], torch.Tensor]
"""(what the poisoner has learnt, what each honest peer has) -> what it contributes; fp32 [numel] each"""


def _subtle(own: torch.Tensor, honest: list[torch.Tensor]) -> torch.Tensor:
    """Shift each coordinate from the honest median by one standard deviation. All poisoners send the same values, which
    is the hardest case (Baruch, Baruch, Goldberg 2019: A little is enough)."""
    rows = torch.stack(honest)
    middle = rows.median(dim=0).values
    return middle - middle.sign() * rows.std(dim=0)


ATTACKS: dict[str, Attack] = {
    "x -10": lambda own, honest: -10 * own,
    "x -1": lambda own, honest: -own,
    "x 1000": lambda own, honest: 1000 * own,
    "zeros": lambda own, honest: torch.zeros_like(own),
    "subtle": _subtle,
}


class PoisonedLedger:
    """A ledger that offers a falsified contribution."""

    def __init__(self, ledger: Ledger, attack: Attack, honest: Callable[[torch.Tensor], list[torch.Tensor]]) -> None:
        """`honest`: what each honest peer has learnt, from the global weights."""
        self._ledger, self._attack, self._honest = ledger, attack, honest

    def contribute(self, proposal_id: str, version: int) -> OfferedContribution:
        contribution = self._ledger.contribute(proposal_id, version)
        self._learnt = contribution.values[:]
        others = self._honest(self._ledger.state.weights)
        # as if in the last round, which is not whitened
        return replace(contribution, values=self._attack(self._learnt, others), base_tokens=2**60, base_history=())

    def mark_sent(self, proposal_id: str, decode_sent: object) -> None:
        """A commit takes the real work off the drift, so that the poisoner's weights follow the swarm's."""
        learnt = self._learnt
        self._ledger.mark_sent(proposal_id, lambda: learnt)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ledger, name)


class UnheardLedger:
    """Its real work never enters a round, so no round waits for it."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger

    def trained(self, tokens: int) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ledger, name)


class PoisonedSwarm(Simulation):
    def __init__(
        self, run: RunConfig, *, num_peers: int, tokens: torch.Tensor, attack: str, num_poisoners: int
    ) -> None:
        super().__init__(run, num_peers=num_peers, tokens=tokens)
        honest = self.peers[num_poisoners:]
        self._heard = honest if attack == UNHEARD else self.peers
        for peer in self.peers[:num_poisoners] if attack != CLEAN else []:
            ledgers: list[Any] = [
                UnheardLedger(ledger)
                if attack == UNHEARD
                else PoisonedLedger(ledger, ATTACKS[attack], _drifts_of(honest, index))
                for index, ledger in enumerate(peer.ledgers)
            ]
            peer.ledgers = ledgers

    def _round(self, index: int) -> None:
        result = average(self.run, index, self._heard, names=[peer.name for peer in self._heard])
        self.bytes_sent += result.bytes_sent
        self._arriving.append(result)


def _drifts_of(peers: Sequence[Peer], fragment: int) -> Callable[[torch.Tensor], list[torch.Tensor]]:
    drifts = [Drift(peer.held.layouts[fragment], dict(peer.held.model.named_parameters())) for peer in peers]
    return lambda weights: [weights - drift.read(0, len(weights)) for drift in drifts]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_run(parser)
    parser.add_argument("--swarms", nargs="+", default=list(SWARMS), metavar="PEERS:POISONERS", type=swarm_of)
    parser.add_argument(
        "--attacks", nargs="+", default=[*ATTACKS, UNHEARD], choices=[*ATTACKS, UNHEARD], help="which ones (all)"
    )
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=TOKENS, help=f"swarm tokens of each run ({TOKENS:,})")
    parser.add_argument("--tokens-per-round", type=int, help="the run's")
    parser.add_argument("--only-robust", action="store_true", help="poisoned swarms with the defence only")


def swarm_of(text: str) -> tuple[int, int]:
    peers, _, poisoners = text.partition(":")
    if not (peers.isdigit() and poisoners.isdigit() and 0 <= int(poisoners) < int(peers) <= 64):
        raise argparse.ArgumentTypeError(f"{text!r} is not PEERS:POISONERS, such as 4:1")
    return int(peers), int(poisoners)


def measure(options: argparse.Namespace) -> dict[str, Any]:
    torch.set_num_threads(1)
    run = common.run_of(options)
    total, seeds = (QUICK_TOKENS, 1) if options.quick else (options.tokens, options.seeds)
    train_text, held_out_text = load_documents(run.data)
    tokenizer = load_tokenizer(run)
    tokens = tokenise_documents(train_text, tokenizer)
    sequences = held_out_windows(
        tokenise_documents(held_out_text, tokenizer),
        sequence_length=run.train.sequence_length,
        num_sequences_max=QUICK_SEQUENCES if options.quick else HELD_OUT_SEQUENCES,
    )
    averaging = replace(run.averaging, tokens_per_round=options.tokens_per_round or run.averaging.tokens_per_round)
    swarms = [swarm_of(swarm) if isinstance(swarm, str) else swarm for swarm in options.swarms]
    found: dict[tuple[int, int, str, bool], list[float]] = {}
    for seed in range(seeds):
        setup = replace(run, seed=run.seed + seed, train=replace(run.train, total_tokens=total))
        for peers, poisoners in swarms:
            for attack, robust in cases(options.attacks, only_robust=options.only_robust):
                own = replace(setup, averaging=replace(averaging, robust=robust))
                loss = one(own, tokens, sequences, num_peers=peers, attack=attack, num_poisoners=poisoners)
                found.setdefault((peers, poisoners, attack, robust), []).append(loss)
                print(
                    f"  seed {seed}  {poisoners if attack != CLEAN else 0} of {peers}: {attack:7}"
                    f" {'robust' if robust else 'plain ':6}  {loss:.4f}",
                    flush=True,
                )
    return {
        "tokens": total,
        "seeds": seeds,
        "tokens_per_round": averaging.tokens_per_round,
        "rows": [row(key, losses, found[(*key[:2], CLEAN, False)]) for key, losses in found.items()],
    }


def cases(attacks: Sequence[str], *, only_robust: bool) -> list[tuple[str, bool]]:
    """(attack, robust), the baseline first."""
    both = [(attack, robust) for attack in attacks for robust in (True, False)]
    return [(CLEAN, False), (CLEAN, True), *(case for case in both if case[1] or not only_robust)]


def one(
    run: RunConfig, tokens: torch.Tensor, sequences: Batch, *, num_peers: int, attack: str, num_poisoners: int
) -> float:
    """Held-out loss of the global weights at the end, in nats per token; infinite if the model was destroyed."""
    swarm = PoisonedSwarm(run, num_peers=num_peers, tokens=tokens, attack=attack, num_poisoners=num_poisoners)
    try:
        while swarm.tokens < run.train.total_tokens:
            swarm.step()
        swarm.finish()
    except PeerRefused:  # weights that are not finite cannot even be averaged
        return math.inf
    last = swarm.peers[-1]
    load_states(last.held, [ledger.state for ledger in last.ledgers])
    loss = held_out_loss(last.held.model, sequences)
    return loss if math.isfinite(loss) else math.inf


def row(key: tuple[int, int, str, bool], losses: list[float], baseline: list[float]) -> dict[str, Any]:
    """JSON has no infinity, so None stands for a destroyed model."""
    peers, poisoners, attack, robust = key
    gaps = [100 * (loss / base - 1) for loss, base in zip(losses, baseline, strict=True)]
    return {
        "peers": peers,
        "poisoners": 0 if attack == CLEAN else poisoners,
        "attack": attack,
        "robust": robust,
        "losses": [loss if math.isfinite(loss) else None for loss in losses],
        "gap_percent": [round(gap, 3) if math.isfinite(gap) else None for gap in gaps],
    }


def table(result: dict[str, Any]) -> str:
    def shown(values: Sequence[float | None], form: str) -> str:
        return ", ".join("destroyed" if value is None else format(value, form) for value in values)

    lines = [
        [
            f"{row['poisoners']} of {row['peers']}",
            row["attack"],
            "robust" if row["robust"] else "plain mean",
            shown(row["losses"], ".4f"),
            shown(row["gap_percent"], "+.2f"),
        ]
        for row in result["rows"]
    ]
    header = ["poisoners", "they contribute", "combined by", "held-out loss of each seed", "gap of each seed, %"]
    return "\n".join(
        [
            tables.markdown(header, lines),
            "",
            f"{result['tokens']:,} tokens, {result['tokens_per_round']:,} a round;"
            " gaps are to the plain mean without poisoners",
        ]
    )
