"""Warnings about a run that is valid, but unlikely to do what its author intends."""

from collections.abc import Iterator

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.text.tokenizer import BYTES, load_tokenizer
from swarm.events import Check, Warning
from swarm.export.exported_run import run_of_model
from swarm.export.gguf_file import why_converter_is_needed
from swarm.export.other_programs import CAUSAL_ONLY, may_ignore_lm_head
from swarm.model.architecture import checkpoint_config


def schedule_warnings(run: RunConfig) -> Iterator[str]:
    """Report a warm-up or a round that outlasts its phase."""
    lengths = run.phase_lengths()
    has_phases = len(lengths) > 1
    if run.train.warmup_tokens > lengths[0]:
        yield (
            f"the warm-up of {run.train.warmup_tokens:,} tokens outlasts {'phase 1' if has_phases else 'the run'} "
            f"({lengths[0]:,} tokens), which never reaches the full learning rate. "
            f"Set train.warmup_tokens to about {lengths[0] // 20:,}"
        )
    shortest = min(lengths)
    if has_phases and run.averaging.tokens_per_round > shortest:
        yield (
            f"a round of {run.averaging.tokens_per_round:,} tokens outlasts phase {lengths.index(shortest) + 1} "
            f"({shortest:,} tokens), so peers may never average during it. "
            f"Set averaging.tokens_per_round to {max(1, shortest // 4):,} or less"
        )


def export_limits(run: RunConfig) -> Iterator[Check | Warning]:
    """Report what other programs will not be able to do with the result. Raises SwarmError."""
    if run.tokenizer == BYTES:  # such a model is an experiment, and its model card names the limits
        return
    config = checkpoint_config(run)
    if may_ignore_lm_head(run, config):
        what = "all weights" if run.model.lora is None else "the rows of tokens"
        instead = "train adapters" if run.model.lora is None else "add no tokens, and set model.lora.tokens to []"
        yield Warning(
            f"training {what} unties the LM head from the embedding. In this family, llama.cpp, Ollama and vLLM may"
            f" ignore the trained head, and then answer worse than transformers. To use them, {instead}"
        )
    if run.objective.has_prefix:
        yield Check("export", CAUSAL_ONLY, 0.0)
    elif why_converter_is_needed(config, load_tokenizer(run)):
        yield Check("export", "for Ollama and GGUF, this model needs llama.cpp's source (--converter)", 0.0)


def prompt_format_warnings(run: RunConfig, folder: str | None) -> list[str]:
    """Report what the run does with a bidirectional model. `folder` has its weights, unless the hub does."""
    warnings: list[str] = []
    source = folder or run.model.source
    earlier = None if source is None else run_of_model(source, run.model.revision, warnings.append)
    if earlier is None or not earlier.objective.has_prefix:
        return warnings
    objective = earlier.phases[-1].objective
    if not run.objective.has_prefix:
        advice = f"To keep its format, use the objective {objective}"
        if any(one.format in CHAT_FORMATS for one in run.sources.values()):
            advice = "Chats are always causal. To keep its format, use rows with `inputs` and `targets`"
        warnings.append(f"this model reads its prompt in both directions, and this run makes it causal. {advice}")
    elif [phase.objective for phase in run.phases] == [objective]:
        causal = "causal" if all(one.format == "text" for one in run.sources.values()) else "answers"
        warnings.append(
            f"this model reads its prompt in both directions, and this run keeps its objective, {objective}. "
            f"To make it causal, use the objective {causal}"
        )
    return warnings
