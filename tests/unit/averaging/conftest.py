"""Small worlds for averaging: one thread for torch, a run config, a layout of three tensors, signed commits."""

import asyncio
import hashlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from simulators.faults.shortcuts import shortcuts
from swarm.averaging.commits.messages import (
    Commit,
    Contributor,
    Part,
    PartResult,
    RoundProposal,
    make_commit,
    member_message,
    result_message,
)
from swarm.averaging.state import policy
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair
from tests.unit.averaging.four_peers import RunScenario, play_four

torch.set_num_threads(1)

KEYS = [Keypair(bytes([i]) * 32) for i in range(1, 9)]


@pytest.fixture
def keys() -> list[Keypair]:
    return KEYS


@pytest.fixture
def make_run() -> Callable[..., RunConfig]:
    def make(train: dict[str, Any] | None = None, **averaging: Any) -> RunConfig:
        return RunConfig(
            name="test",
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            train=TrainConfig(**(train or {})),
            averaging=AveragingConfig(**averaging),
        )

    return make


@pytest.fixture
def layout() -> FragmentLayout:
    """One fine block and two coarse ones, all with padding."""
    return fragment_layout(
        FragmentSpec(
            0,
            (0, 1),
            (
                TensorSpec("bias", (10,), needs_more_bits=True),
                TensorSpec("matrix", (20, 15), needs_more_bits=False),
                TensorSpec("norm", (7,), needs_more_bits=True),
            ),
        )
    )


@pytest.fixture
def signed_commit() -> Callable[..., Commit]:
    """A commit with everything signed by those who should have: `members` are indices into KEYS, the opener first."""

    def make(
        *,
        members: tuple[int, ...] = (0, 1, 2),
        edges: tuple[int, ...] = (0, 2, 5),
        reducers: tuple[int, ...] = (0, 1),
        tokens: dict[int, int] | None = None,
        version: int = 4,
        base: str = "b" * 64,
        nonce: int = 0,
        push_s: float = 7.25,
        contents: tuple[bytes, ...] = (b"one", b"two"),
        fragment: int = 1,
        result_keys: tuple[int, ...] | None = None,
        opener_key: int | None = None,
        crowded: bool = False,
    ) -> Commit:
        parts = [
            Part(start=start, end=end, reducer=reducer)
            for start, end, reducer in zip(edges[:-1], edges[1:], reducers, strict=True)
        ]
        proposal = RoundProposal(
            fragment=fragment,
            version=version,
            base=base,
            members=[KEYS[m].peer_id for m in members],
            parts=parts,
            nonce=f"{nonce:016x}",
            push_s=push_s,
            bits=4,
            crowded=crowded,
        )
        contributors = [Contributor(member=m, tokens=t) for m, t in (tokens or {0: 100, 2: 50}).items()]
        results = []
        for index, (part, content) in enumerate(zip(parts, contents, strict=True)):
            key = KEYS[members[part.reducer] if result_keys is None else result_keys[index]]
            digest = hashlib.sha256(content).hexdigest()
            signature = key.sign(result_message(proposal.id, index, contributors, digest, digest)).hex()
            results.append(PartResult(hash=digest, signature=signature, worksheet=digest))
        claimed = {one.member: one.tokens for one in contributors}
        signatures = [
            KEYS[key].sign(member_message(proposal.id, claimed.get(member, 0))).hex()
            for member, key in enumerate(members)
        ]
        opener = KEYS[members[0] if opener_key is None else opener_key]
        return make_commit(opener, proposal, contributors, results, signatures)

    return make


@pytest.fixture
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread takes real time, in which a made-up clock would jump ahead."""

    async def at_once(function: Callable[..., object], *arguments: object) -> object:
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)


@pytest.fixture
def small_pieces(no_threads: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Reducers have several parts, as in a large model."""
    monkeypatch.setattr(policy, "MIN_PART_BLOCKS", 1)
    with shortcuts():  # parts multiply the messages
        yield


@pytest.fixture
def run_scenario(
    make_run: Callable[..., RunConfig], layout: FragmentLayout, keys: list[Keypair], no_threads: None
) -> RunScenario:
    """Play a scenario of four peers."""
    train = {"total_tokens": 10**9, "learning_rate": 10.0, "warmup_tokens": 0}  # the rate limits the size of results
    run = make_run(train, bits=8, tokens_per_round=1000)
    return lambda scenario: play_four(run, layout, keys, scenario)
