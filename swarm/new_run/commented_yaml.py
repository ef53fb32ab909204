"""A run file that explains itself: each setting with what it does, for people who want to change it."""

from __future__ import annotations

import json
import math

from swarm.config import RunConfig, TrainConfig
from swarm.data.text_size import TextSize

COMMENT_COLUMN = 40
SettingLine = tuple[str, object, str]
"""(key, with the spaces before it; value, None for a heading; comment)"""


def commented_yaml(run: RunConfig, size: TextSize, *, file: str) -> str:
    """`file`: where it will be, as the user would type it."""
    head = f"""\
# Trains {run.model.source} on your text. Change what you like, then start a run from this file:
#
#   swarm peer --new-swarm --run {file}
#
# With --check it shows what the run would do, and starts nothing. All peers of a run share these settings, so a changed
# file is another run. docs/run-config.md explains these settings and all others.
"""
    sections = [_general(run), _model(run), _text(run), _training(run, size), _rounds(run)]
    return "\n".join([head, *("\n".join(map(_line, rows)) + "\n" for rows in sections)])


def _general(run: RunConfig) -> list[SettingLine]:
    return [
        ("name", run.name, "the run's id begins with it"),
        ("format", run.format, "of the messages; from 2 on, strangers cannot replace the model"),
    ]


def _model(run: RunConfig) -> list[SettingLine]:
    lora = run.model.lora
    adapters: list[SettingLine] = [] if lora is None else [
        ("  lora", None, "small adapters are trained, and the model itself stays as it is"),
        ("    rank", lora.rank, "more can learn more, and costs more memory and traffic"),
        ("    alpha", lora.alpha, "scale of the adapters: twice the rank is usual"),
        ("    base", lora.base, "the model in memory: nf4 (4 bits a weight), bf16 or fp32"),
    ]
    return [
        ("model", None, ""), ("  source", run.model.source, "a folder, or an id on the Hugging Face hub"), *adapters,
        ("tokenizer", run.tokenizer, "the model's own"),
        ("fragments", run.fragments, "parts of the model; a small computer can hold some of them"),
    ]


def _text(run: RunConfig) -> list[SettingLine]:
    yours = "your text. Whoever joins has text of their own: --data FOLDER"
    if run.data is not None:
        return [
            ("data", None, ""), ("  files", run.data.files, yours),
            ("  held_out_percent", run.data.held_out_percent, "of the texts: never trained on, to measure the model"),
        ]
    found: list[SettingLine] = [("sources", None, "")]
    for name, source in run.sources.items():
        learnt = "of which only the answers are learnt" if source.format == "chat" else ""
        found += [(f"  {name}", None, ""), ("    format", source.format, learnt), ("    files", source.files, yours)]
        found.append(("    held_out_percent", source.held_out_percent, "never trained on, to measure the model"))
    return found


def _training(run: RunConfig, size: TextSize) -> list[SettingLine]:
    train = run.train
    passes = f"{train.total_tokens / max(1, size.tokens):.2g} times your text"
    betas: SettingLine = ("  betas", train.betas, "AdamW's memory; peers need a long one for rare tokens")
    final: SettingLine = ("  final_learning_rate", train.final_learning_rate, "at the end, as a fraction of it")
    embeddings: list[SettingLine] = [
        ("  embedding_epsilon", train.embedding_epsilon, "keeps many peers from underrating rare tokens"),
        ("  embedding_rate", train.embedding_rate, "times the learning rate, which makes up for it"),
    ]
    return [
        ("train", None, ""),
        ("  sequence_length", train.sequence_length, "tokens that the model sees at once; more needs more memory"),
        ("  batch_sequences", train.batch_sequences, "sequences in one step of one peer"),
        ("  learning_rate", train.learning_rate, "if the loss jumps, a third of it; if it hardly falls, three times"),
        *([] if train.final_learning_rate == TrainConfig.final_learning_rate else [final]),
        ("  warmup_tokens", train.warmup_tokens, "over which the learning rate rises from 0"),
        ("  total_tokens", train.total_tokens, f"of all peers together: {passes}. The run ends there"),
        *([] if train.betas == TrainConfig.betas else [betas]),
        *(embeddings if train.embeddings_differ else []),
    ]


def _rounds(run: RunConfig) -> list[SettingLine]:
    averaging = run.averaging
    whitening: list[SettingLine] = [
        ("  whiten", True, "evens out what each peer has learnt, so that a round can go further"),
        ("  outer_learning_rate", averaging.outer_learning_rate, "how far; leave it out if you turn off whiten"),
    ]
    return [
        ("averaging", None, "the peers put together what they have learnt"),
        ("  tokens_per_round", averaging.tokens_per_round, "each time that they have trained so many tokens together"),
        ("  max_round_s", averaging.max_round_s, "or after so many seconds; less needs a faster connection"),
        ("  bits", averaging.bits, "for each value that is sent; 2 or 1 for slow connections"),
        ("  outer_momentum", averaging.outer_momentum, "less if the loss swings with the rounds"),
        *(whitening if averaging.whiten else []),
    ]


def _line(row: SettingLine) -> str:
    key, value, comment = row
    text = f"{key}:" if value is None else f"{key}: {_value(value)}"
    if not comment or len(text) <= COMMENT_COLUMN:
        return f"{text:<{COMMENT_COLUMN}}  # {comment}" if comment else text
    return f"{' ' * (len(key) - len(key.lstrip()))}# {comment}\n{text}"


def _value(value: object) -> str:
    """As in YAML, with numbers as people read them."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:_}" if value >= 10_000 else str(value)
    if isinstance(value, float):
        return f"{value:.{max(1, 1 - math.floor(math.log10(value)))}f}".rstrip("0")
    return json.dumps(value, ensure_ascii=False) if not _is_plain(value) else str(value)


def _is_plain(value: object) -> bool:
    """Whether YAML reads this text as it is, without quotes."""
    return isinstance(value, str) and value[:1].isalpha() and all(c.isalnum() or c in "-_/." for c in value)
