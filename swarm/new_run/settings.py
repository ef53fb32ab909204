"""Settings that suit a model, the amount of text and the peers, for people who do not want to choose them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from swarm.averaging.state.outer_step import momentum_of, outer_settings
from swarm.config import (
    AveragingConfig,
    DataConfig,
    LoraConfig,
    ModelConfig,
    RunConfig,
    SourceConfig,
    TrainConfig,
)
from swarm.data.found_format import with_found_formats
from swarm.data.local_files import LocalFiles
from swarm.data.text_size import TextSize, measure_text
from swarm.data.tokenizer import load_tokenizer
from swarm.forecast.needs import costs_of
from swarm.model.architecture import architecture, max_positions
from swarm.model.skeleton import build_skeleton
from swarm.new_run.chosen_text import ChosenText

TEXT_PASSES = 3
"""over the text; a model learns hardly anything new from more than four (https://arxiv.org/abs/2305.16264)"""
LONGEST_SEQUENCE, SHORTEST_SEQUENCE = 1024, 64
FEWEST_SEQUENCES = 32
"""in the text: shorter ones give a small text enough different steps"""
FINE_STEPS, LARGEST_STEP_TOKENS = 800, 8192
"""inner steps of all peers in a short run, such as 200 at each of four, and tokens in one step of a long one"""
FEWEST_STEPS = 300
"""of all peers together; with fewer, a model learns nothing. A tiny text is gone over more often"""
ROUND_STEPS, FEWEST_ROUNDS = 20, 20
"""inner steps of each peer between two rounds, and rounds in a short run"""
ROUND_BITS, LONGEST_UPLOAD_S = (4, 2), 60
"""Rounds have the most of these bits with which a peer sends its share in so long. 1 bit needs many rounds, which a
short run on a full line does not get"""
PEER_BETAS = (0.9, 0.998)
"""Each peer sees a rare token less often than one process would, so its second moments must remember for longer"""
WHITENING_PEERS = 4
"""from so many on, whitening pays. A peer that stays alone ends at a higher loss with it"""
WHITENED_OUTER_RATES, WHITENED_BETA, WHITENED_FINAL_RATE = 2.5, 0.5, 0.3
"""what goes with whitening: times the usual outer learning rate, AdamW's first beta, and `final_learning_rate`"""
MANY_PEERS, EMBEDDING_EPSILON, EMBEDDING_RATE = 8, 2.0, 2.0
"""from so many peers on, each sees so little of the text that the swarm would underrate rare tokens"""
FRAGMENT_PARAMETERS, FEWEST_FRAGMENTS = 200_000_000, 4
UPLOAD_SHARE = 0.2
"""how much of the time rounds that are opened by the clock may fill a connection"""
SMALL_MODEL_LEARNING_RATE, LEARNING_RATE, LARGE_MODEL = 5e-5, 2e-5, 1_000_000_000
"""learning rates that change all weights, and the parameters from which a model counts as large"""
LORA_LEARNING_RATES = 10
"""times those: adapters learn best with so much more (https://thinkingmachines.ai/blog/lora/)"""
SHORT_RUN_RATES = 2
"""times that in a run of fewer than `FINE_STEPS`. Peers share the steps, and an average is only as far from the start
as one peer gets with its share"""
CHATS_PER_SEQUENCE = 3
"""of the longest, at least: less of a row is padding, and friends may have longer ones"""


@dataclass(frozen=True)
class ExpectedSwarm:
    peers: int
    upload_bytes_per_s: int
    """of the slowest one"""


USUAL_SWARM = ExpectedSwarm(4, 1_250_000)


def choose_settings(
    text: ChosenText, model: str, *, lora: bool, chat: bool, expected: ExpectedSwarm = USUAL_SWARM,
    learning_rate: float | None = None, epochs: float | None = None, text_field: str | None = None,
    prompt_field: str | None = None, memory_bytes: int | None = None,
) -> tuple[RunConfig, TextSize]:
    """A run that trains this model on this text, and how much text it is. Raises ConfigError for a model or text that
    cannot be used."""
    chat, field = chat or prompt_field is not None, text_field or DataConfig.text_field
    chats = SourceConfig(format="chat", files=[text.pattern], text_field=field, prompt_field=prompt_field)
    run = with_found_formats(RunConfig(
        name=text.name, model=ModelConfig(source=model, lora=LoraConfig() if lora else None), tokenizer=model, format=3,
        data=None if chat else DataConfig(files=[text.pattern], text_field=field),
        sources={"chats": chats} if chat else {},
    ))
    sources = {name: replace(one, held_out_percent=DataConfig.held_out_percent) for name, one in run.sources.items()}
    run, config = replace(run, sources=sources), architecture(run)
    size = measure_text(run, load_tokenizer(run, rows=config.get_text_config().vocab_size), LocalFiles())
    whole = build_skeleton(replace(run, model=replace(run.model, lora=None)))
    parameters = sum(parameter.numel() for parameter in whole.parameters())
    rate = LEARNING_RATE if parameters >= LARGE_MODEL else SMALL_MODEL_LEARNING_RATE
    most = min(max_positions(config) or LONGEST_SEQUENCE, LONGEST_SEQUENCE)
    least = CHATS_PER_SEQUENCE * size.longest if run.sources else 0
    train = choose_steps(size.tokens, most=most, least=least, peers=expected.peers)
    if lora:
        is_short = train.total_tokens < FINE_STEPS * train.sequence_length
        rate *= LORA_LEARNING_RATES * (SHORT_RUN_RATES if is_short else 1)
    if epochs is not None:
        total = rounded(epochs * size.tokens)
        train = replace(train, total_tokens=total, warmup_tokens=rounded(total * 0.03))
    run = replace(
        run, fragments=choose_fragments(config.get_text_config().num_hidden_layers, parameters),
        train=replace(train, learning_rate=learning_rate or rate, betas=PEER_BETAS),
    )
    round_bytes = {bits: _round_bytes(run, bits) for bits in ROUND_BITS}
    return replace(run, averaging=choose_rounds(run.train, round_bytes=round_bytes, expected=expected)), size


def with_whitening(run: RunConfig, *, peers: int) -> RunConfig:
    train = replace(run.train, betas=(WHITENED_BETA, run.train.betas[1]), final_learning_rate=WHITENED_FINAL_RATE)
    if peers >= MANY_PEERS:
        train = replace(train, embedding_epsilon=EMBEDDING_EPSILON, embedding_rate=EMBEDDING_RATE)
    rate = round(WHITENED_OUTER_RATES * outer_settings(run)[0], 1)
    return replace(run, train=train, averaging=replace(run.averaging, whiten=True, outer_learning_rate=rate))


def with_usual_embeddings(run: RunConfig) -> RunConfig:
    """A chosen run as older home folders have it: the embedding and the head take the steps of all other weights."""
    return replace(run, train=replace(run.train, embedding_epsilon=0.0, embedding_rate=1.0))


def without_whitening(run: RunConfig) -> RunConfig:
    run = with_usual_embeddings(run)
    train = replace(run.train, betas=PEER_BETAS, final_learning_rate=TrainConfig.final_learning_rate)
    return replace(run, train=train, averaging=replace(run.averaging, whiten=False, outer_learning_rate=None))


def with_first_settings(run: RunConfig) -> RunConfig:
    """A chosen run as older home folders have it: with 4 bits on any line, and the default betas."""
    averaging = choose_rounds(run.train, round_bytes={4: _round_bytes(run, 4)})
    return replace(run, train=replace(run.train, betas=TrainConfig.betas), averaging=averaging)


def _round_bytes(run: RunConfig, bits: int) -> int:
    return sum(costs_of(replace(run, averaging=AveragingConfig(bits=bits))).round_bytes)


def choose_fragments(layers: int, parameters: int) -> int:
    return min(layers, max(FEWEST_FRAGMENTS, math.ceil(parameters / FRAGMENT_PARAMETERS)))


def choose_steps(tokens: int, *, most: int, least: int = 0, peers: int = USUAL_SWARM.peers) -> TrainConfig:
    """Sequences, steps and the length of a run over so many tokens of text. `most`: tokens in a sequence; `least`: what
    a sequence should have room for, because a conversation is better not cut."""
    length = most
    fewest = FINE_STEPS // TEXT_PASSES if least else FEWEST_SEQUENCES  # chats gain nothing from a longer row
    while length > SHORTEST_SEQUENCE and length // 2 >= least and tokens < fewest * length:
        length //= 2
    total = rounded(max(TEXT_PASSES * tokens, FEWEST_STEPS * length))
    steps = FINE_STEPS * max(peers, USUAL_SWARM.peers) // USUAL_SWARM.peers
    batch = max(1, min(total // steps, LARGEST_STEP_TOKENS) // length)
    return TrainConfig(
        sequence_length=length, batch_sequences=batch, total_tokens=total, warmup_tokens=rounded(total * 0.03)
    )


def choose_rounds(
    train: TrainConfig, *, round_bytes: Mapping[int, int], expected: ExpectedSwarm = USUAL_SWARM
) -> AveragingConfig:
    """`round_bytes`: bits -> what a peer contributes to a round of the whole model. It sends about as much again, of
    the results."""
    step = train.sequence_length * train.batch_sequences
    tokens = max(step, min(ROUND_STEPS * expected.peers * step, train.total_tokens // FEWEST_ROUNDS))
    upload_s = {bits: 2 * size / expected.upload_bytes_per_s for bits, size in round_bytes.items()}
    bits = max((bits for bits in upload_s if upload_s[bits] <= LONGEST_UPLOAD_S), default=min(upload_s))
    seconds = upload_s[bits] / UPLOAD_SHARE
    return AveragingConfig(
        bits=bits,
        tokens_per_round=rounded(tokens), max_round_s=float(min(3600, max(60, 60 * math.ceil(seconds / 60)))),
        outer_momentum=momentum_of(train.total_tokens / tokens),  # or weights from a folder would pass for random ones
    )


def rounded(count: float) -> int:
    """To two digits, because nobody wants to read more, and a text that changes a little gives the same run."""
    digits = max(0, len(str(int(count))) - 2)
    return max(1, int(round(count, -digits)))
