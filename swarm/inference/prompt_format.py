"""The prompt format of a run's model, which follows from the objective of its last phase.

After a prefix objective the tokens of a prompt see each other, as in GPT-JT. After UL2 a prompt also begins with the
token for continuing a text ([S2S]). Without it the model may take the prompt for a text with hidden spans. Any other
model is asked in its chat template, if it has learned one in the run or before it.
"""

from dataclasses import replace
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS, TASK_FORMATS, PhaseConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.special_tokens import SpecialTokens, document_separator
from swarm.data.text.stop_tokens import stop_ids
from swarm.inference.generation import PromptFormat
from swarm.inference.system_prompt import system_prompt_of
from swarm.units import is_path

CAUSAL = "causal"


def make_prompt_format(
    tokenizer: PreTrainedTokenizerBase,
    *,
    sequence_length: int,
    objective: str = CAUSAL,
    vocabulary: int,
    is_chat: bool = False,
    system_prompt: str = "",
) -> PromptFormat:
    """Describe how prompts are written for a trained model. `objective`: the last phase's, as the run config names it;
    `vocabulary`: rows of the model's embedding; `is_chat`: whether the model was trained on chats."""
    end: Any = tokenizer.eos_token_id
    spec = PhaseConfig(objective=objective).spec
    special = special_tokens_of(tokenizer, vocabulary)
    taken = {*special.modes, *special.sentinels}
    num_tokens = min(len(tokenizer), vocabulary)
    while num_tokens - 1 in taken:  # some tokenizers name these tokens, but they decode to nothing
        num_tokens -= 1
    return PromptFormat(
        sequence_length=sequence_length,
        end=end,
        num_tokens=num_tokens,
        has_bidirectional_prompt=spec.has_prefix,
        leading_ids=special.modes[:1] if spec.has_sentinels else (),
        end_of_turn=ChatTemplate(tokenizer).end_of_turn() if tokenizer.chat_template else None,
        is_chat=is_chat and bool(tokenizer.chat_template),
        system_prompt=system_prompt,
        stops=stop_ids(tokenizer),
    )


def prompt_format_of_run(
    run: RunConfig, tokenizer: PreTrainedTokenizerBase, vocabulary: int, files: LocalFiles | None = None
) -> PromptFormat:
    """The prompt format after the run's last phase. `files`: its text, which may have a system prompt."""
    phase = run.all_phases()[-1]
    sources = [source for name, source in run.sources.items() if name in phase.mixture]
    fills_rows = any(source.fill_rows for source in sources)
    found = make_prompt_format(
        tokenizer,
        sequence_length=run.train.sequence_length,
        objective=phase.objective,
        vocabulary=vocabulary,
        is_chat=knows_template(run) and not (phase.spec.has_prefix or fills_rows),
        system_prompt=system_prompt_of(run, files),
    )
    return replace(
        found,
        stops=found.stops | separators_of_run(run, tokenizer),
        continues_lines=any(source.format in TASK_FORMATS for source in sources),
        ends_at_newline=fills_rows,
    )


def knows_template(run: RunConfig) -> bool:
    """Whether the model can have learned its tokenizer's chat template, in this run or before it."""
    return is_pretrained(run) or any(source.format in CHAT_FORMATS for source in run.sources.values())


def is_pretrained(run: RunConfig) -> bool:
    """Whether the run started from a trained model. Otherwise its model knows nothing but the run's rows.

    A run from a model folder has no `source`, and names that folder only as its tokenizer."""
    if run.model.from_scratch:
        return False
    return run.model.source is not None or run.model.lora is not None or is_path(run.tokenizer)


def separators_of_run(run: RunConfig, tokenizer: PreTrainedTokenizerBase) -> set[int]:
    """The tokens with which the model has learned to end a text."""
    return {
        document_separator(tokenizer, None if source.documents else source) for source in run.named_sources().values()
    }


def special_tokens_of(tokenizer: PreTrainedTokenizerBase, vocabulary: int) -> SpecialTokens:
    """The special tokens of a run with this tokenizer and `vocabulary` rows in the model's embedding."""
    return SpecialTokens.of(tokenizer, vocabulary)
