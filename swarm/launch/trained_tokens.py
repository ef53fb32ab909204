"""Chooses the tokens whose rows in the embedding and the head a LoRA run trains."""

import contextlib
import itertools
import re
from dataclasses import replace
from typing import Any

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.shards import find_shards
from swarm.data.templates.named_templates import all_sources
from swarm.data.text.cell_values import Note
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import load_tokenizer, untrained_template
from swarm.errors import ConfigError
from swarm.model.architecture import architecture, match_folder
from swarm.model.fragments import embedding_rows
from swarm.model.skeleton import skeleton_from_config
from swarm.model.support.untrained_rows import untrained_tail, untrained_tokens
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint
from swarm.units import printable

SAMPLES_SEARCHED = 5_000
"""Samples of each source that are searched for added tokens"""
MAX_TOKEN_ROWS = 256
"""Cap that keeps the run config within its DHT record"""
MAX_TOKEN_RANGES = 64


def with_trained_tokens(run: RunConfig, folder: str | None, files: LocalFiles, say: Note) -> RunConfig:
    """Add the new rows to `model.lora`, and the untrained tokens unless it lists some. Raises SwarmError."""
    lora = run.model.lora
    assert lora is not None
    rows = architecture(run).get_text_config().vocab_size
    found = lora.token_ids
    if lora.tokens is None and lora.token_ranges is None:
        found = _untrained_tokens(run, folder, files)
    found = list(dict.fromkeys([*found, *range(rows - run.model.new_rows, rows)]))
    if found == lora.token_ids:
        return run
    tokenizer = load_tokenizer(run, rows=rows)
    names = ", ".join(printable(str(tokenizer.decode([token]) or token)) for token in found[:5])
    names += f" and {len(found) - 5:,} more" * (len(found) > 5)
    say(f"the model has never learnt {names}, so their rows in the embedding and the head are trained too")
    if len(found) > MAX_TOKEN_ROWS:
        lora = replace(lora, tokens=None, token_ranges=covering_ranges(found))
    else:
        lora = replace(lora, tokens=found)
    return replace(run, model=replace(run.model, lora=lora))


def covering_ranges(tokens: list[int]) -> list[tuple[int, int]]:
    """Find at most `MAX_TOKEN_RANGES` ranges [first, end) that contain the tokens, and as few others as possible."""
    gaps = [(low + 1, high) for low, high in itertools.pairwise(sorted(tokens)) if high > low + 1]
    widest = sorted(gaps, key=lambda gap: gap[0] - gap[1])[: MAX_TOKEN_RANGES - 1]
    edges = sorted([min(tokens), *itertools.chain(*widest), max(tokens) + 1])
    return list(zip(edges[::2], edges[1::2], strict=True))


def _untrained_tokens(run: RunConfig, folder: str | None, files: LocalFiles) -> list[int]:
    """The tokens that the run uses and that its base has never learned."""
    source = folder or run.model.source
    config = architecture(replace(run, model=replace(run.model, new_rows=0)))
    if source is None:
        return []
    if folder is not None:
        match_folder(folder, config)
    whole = skeleton_from_config(config)
    rows = embedding_rows(whole.model) + run.model.new_rows
    tokenizer = load_tokenizer(run, rows=rows)
    added = {token: one.content for token, one in tokenizer.added_tokens_decoder.items()}
    used = used_added_tokens(run, tokenizer, files)
    checkpoint = SafetensorsCheckpoint(source, revision=None if folder else run.model.revision)
    found = untrained_tokens(checkpoint, whole, used)
    if template := untrained_template(tokenizer):  # after a short pretraining, their rows still look random
        found = sorted({*found, *(token for token in used if added[token] in str(template))})
    if any(phase.spec.has_sentinels for phase in run.phases):  # these tokens are unused by definition
        special = SpecialTokens.of(tokenizer, rows)
        found = list(dict.fromkeys([*found, *special.modes, *special.sentinels]))
    ordinary = [token for token in range(min(len(tokenizer), embedding_rows(whole.model))) if token not in added]
    return found + untrained_tail(checkpoint, whole, ordinary)


def used_added_tokens(run: RunConfig, tokenizer: Any, files: LocalFiles) -> list[int]:
    """The end-of-text token, and the added tokens in the chat template or in the first samples. Vocabularies reserve
    thousands of others, whose rows would only cost traffic."""
    added = {token: one.content for token, one in tokenizer.added_tokens_decoder.items()}
    texts = [str(tokenizer.eos_token)]
    for source in run.named_sources().values():
        if source.format in CHAT_FORMATS:
            texts += [all_sources(tokenizer), ChatTemplate(tokenizer).plain_chats()]
        if source.files:
            with contextlib.suppress(ConfigError):  # reading the text reports it
                samples = (sample for shard in find_shards(source, files=files) for sample in shard.samples())
                texts += [sample.prompt + sample.text for sample in itertools.islice(samples, SAMPLES_SEARCHED)]
    pattern = re.compile("|".join(map(re.escape, sorted(added.values(), key=len, reverse=True))))
    found = {match for text in texts for match in pattern.findall(text)}
    return sorted(token for token, content in added.items() if content in found)
