"""Relates the length of a run to its model and its texts, and warns about a plan that cannot give a useful model."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping

from swarm.config import PeerConfig, RunConfig
from swarm.data.text.tokenizer import load_tokenizer
from swarm.launch.new_model.request import FINE_TUNE, is_new_model
from swarm.launch.overrides import config_settings, given_settings
from swarm.launch.pretraining_config import balances_experts, has_experts
from swarm.model.architecture import architecture
from swarm.model.skeleton import skeleton_from_config
from swarm.units import format_count, format_ratio

USUAL_TOKENS_PER_PARAMETER = 20
FEWEST_TOKENS_PER_PARAMETER = 1.5
USUAL_PASSES = 5.0
ROUNDING = 0.9
"""A run's length is rounded, so it may fall this far short of its passes"""
MEMORIZING_PASSES = 10
FLUENT_PARAMETERS = 10_000_000


def describe_model(run: RunConfig) -> str:
    config = architecture(run).get_text_config()
    parameters = _count_parameters(run)
    size = f"{format_count(parameters)} parameters in {config.num_hidden_layers} layers"
    if run.model.source is not None:
        return size
    ratio = format_ratio(run.train.total_tokens / parameters)
    text = f"{size}, {ratio} tokens for each; vocabulary {config.vocab_size:,}, context {run.train.sequence_length:,}"
    if parameters < FLUENT_PARAMETERS:
        text += ". So small a model imitates words and style, but makes little sense"
    return text


def passes_by_source(run: RunConfig, text_tokens: Mapping[str, int]) -> dict[str, float]:
    """How often one peer would read each source whose size is known."""
    trained: dict[str, float] = defaultdict(float)
    for phase, tokens in zip(run.all_phases(), run.phase_lengths(), strict=True):
        for name, share in phase.mixture.items():
            trained[name] += share * tokens
    return {name: trained[name] / size for name, size in text_tokens.items() if size}


def plan_warnings(run: RunConfig, config: PeerConfig, text_tokens: Mapping[str, int]) -> Iterator[str]:
    """Yield the warnings about a run as its file has it. `text_tokens`: the size of each source, where it is known."""
    if run.model.source is not None or run.model.config is None:
        if config.recipe:
            yield from repetition_warnings(run, text_tokens)
        return
    parameters = _count_parameters(run)
    total = run.train.total_tokens
    if total < FEWEST_TOKENS_PER_PARAMETER * parameters:
        yield (
            f"{format_ratio(total / parameters)} tokens per parameter are too few for a useful model: this one needs "
            f"about {format_count(USUAL_TOKENS_PER_PARAMETER * parameters)} tokens. "
            + _better_plan(run, config, text_tokens)
        )
    yield from repetition_warnings(run, text_tokens)
    rows = architecture(run).get_text_config().vocab_size
    if "tokenizer" in given_settings(config) and 2 * (needed := len(load_tokenizer(run))) < rows:
        yield f"the tokenizer uses {needed:,} of {rows:,} rows. To train faster: --set model.config.vocab_size={needed}"
    if has_experts(architecture(run).get_text_config()) and not balances_experts(run.model.config):
        yield "the experts are not balanced, so a few of them may do all the work. Prefer a family such as qwen3_moe"
    if is_new_model(config.model) and "tokenizer" not in given_settings(config) and not run.has_common_text:
        yield (
            "your text is not shared, but everyone who joins receives the tokenizer, which reveals its frequent words "
            "and names. To avoid that: --set tokenizer=bytes"
        )


def repetition_warnings(run: RunConfig, text_tokens: Mapping[str, int]) -> Iterator[str]:
    for name, passes in passes_by_source(run, text_tokens).items():
        if passes > MEMORIZING_PASSES:
            risk = f"is read {format_ratio(passes)} times, so the model may memorize it"
            excess = passes / USUAL_PASSES
            shorter = f"Add text, or train only {format_count(run.train.total_tokens / excess)} tokens"
            if len(run.sources) <= 1:
                yield f"the text {risk}. {shorter}"
            elif run.model.source is not None:
                yield f"{name} {risk}. {shorter}"
            else:
                yield f"{name} {risk}. Divide its share of the mixture by {format_ratio(excess)}"


def _better_plan(run: RunConfig, config: PeerConfig, text_tokens: Mapping[str, int]) -> str:
    if not is_new_model(config.model):
        return "This chooses a size for your text and your time: swarm start new DATA --duration 8h"
    if config.size or config_settings(given_settings(config)):
        return "With --duration alone, a size is chosen that suits your text and your time"
    # more text helps only a run that ends because it has read its text often enough
    passes = max(passes_by_source(run, text_tokens).values(), default=math.inf)
    has_spare_text = passes < ROUNDING * (config.epochs or USUAL_PASSES)
    more = "Train for longer" if has_spare_text else "Add text"
    return f"{more}, or fine-tune a model that knows the language already: {FINE_TUNE}"


def _count_parameters(run: RunConfig) -> int:
    """With the LM head untied, unless it is frozen."""
    model, tied = skeleton_from_config(architecture(run))
    shared = tied[0] if tied and run.model.lora else None
    return sum(parameter.numel() for name, parameter in model.named_parameters() if name != shared)
