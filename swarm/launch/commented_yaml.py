"""Writes a run config as editable YAML, with the keys that differ from their defaults or are often edited."""

import dataclasses
import json
import re
from collections.abc import Iterator
from typing import Any

import yaml

from swarm.config import RunConfig
from swarm.config.migration import FORMAT
from swarm.config.reader import Yaml, default_of
from swarm.host.system import shell_word
from swarm.units import printable

COMMENT_COLUMN = 36
COMMENTS = {
    "name": "the run's id begins with it",
    "format": "with it, keys that are left out get no defaults of a long run",
    "model.source": "a folder, or an id on the Hugging Face hub",
    "model.config": "the architecture; without a source, the weights start random",
    "model.new_rows": "added to the embedding, for new tokens",
    "model.from_scratch": "remove it if you add a source",
    "model.lora": "small adapters are trained, and the model itself is frozen",
    "model.lora.rank": "more can learn more, and costs more memory and traffic",
    "model.lora.alpha": "scale of the adapters: twice the rank is usual",
    "model.lora.base": "precision of the frozen model: fp32, bf16 or nf4 (4 bits)",
    "nonce": "tells this run from earlier ones with the same settings",
    "tokenizer": "the model's own",
    "fragments": "parts of the model; a small computer can hold some of them",
    "access.join": "open: anyone with a peer's address; invite: see swarm invite",
    "share_text": "true: everyone who joins receives a copy of your text",
    "data.files": "your text",
    "data.hub": "a data set on the Hugging Face hub",
    "data.commit": "the version of it that all peers read",
    "data.streaming": "each peer fetches only its part, and stores none",
    "data.eval_files": "never trained on, to measure the model",
    "data.system_prompt": "for the rows that have none",
    "data.encoding": "of the files that are not UTF-8",
    "data.documents": "also learn the plain text beside the chats",
    "data.columns": "the column of each part of a row",
    "data.all_files": "also credentials and files in .gitignore",
    "data.format": "chat: only the answers are learnt; pairs: dpo; prompts: grpo",
    "data.text_field": "column that holds the text or the answer",
    "data.prompt_field": "column that holds the prompt",
    "data.held_out_percent": "never trained on, to measure the model; unless there are eval_files",
    "phases": "what is learnt; see docs/other-jobs.md for dpo and grpo",
    "train.sequence_length": "tokens that the model sees at once; more needs more memory",
    "train.batch_sequences": "sequences in one step of one peer",
    "train.learning_rate": "if the loss jumps, a third of it; if it hardly falls, three times",
    "train.default_rate": "while learning_rate equals it, a harmful rate is lowered",
    "train.final_learning_rate": "at the end, as a fraction of learning_rate",
    "train.muon_momentum": "momentum of the inner steps of matrices",
    "train.vector_rate": "factor on the learning rate of norms and biases",
    "train.plateau": "share of the run after which the learning rate falls",
    "train.warmup_tokens": "over which the learning rate rises from 0",
    "train.total_tokens": "length of the run, for all peers together",
    "train.epochs": "passes over each text that a friend brings; the run grows by them",
    "train.betas": "decay of AdamW's first and second moment",
    "train.weight_decay": "of matrices and embeddings",
    "train.ramp_steps": "first steps of each peer, over which its learning rate rises",
    "averaging.warm_steps": "steps until a new peer's work has its full weight",
    "averaging": "rounds, in which the peers combine what they have learnt",
    "averaging.adaptive": "rounds and steps follow the peers that are there",
    "averaging.lookahead": "peers train where the outer momentum is about to take the weights",
    "averaging.long_run": "outer momentum that follows the peers that are there",
    "averaging.tokens_per_round": "tokens of all peers between two rounds",
    "averaging.max_round_s": "seconds after which a round opens with fewer tokens",
    "averaging.bits": "for each value that is sent; fewer for slow connections",
    "averaging.outer_momentum": "less if the loss swings with the rounds",
}
"""The comment of each key. The keys of `data` also apply to each of the `sources`."""
ALWAYS_WRITTEN = {
    "model.lora.rank",
    "model.lora.alpha",
    "model.lora.base",
    "access.join",
    "share_text",
    "data.held_out_percent",
    "train.sequence_length",
    "train.batch_sequences",
    "train.learning_rate",
    "train.total_tokens",
}


def commented_yaml(run: RunConfig, *, file: str, text_tokens: int = 0) -> str:
    """The content of a run file that loads as exactly `run`.

    `file`: its path, as the user would type it. `text_tokens`: size of the text, if it is known."""
    comments = dict(COMMENTS)
    if text_tokens:
        comments["train.total_tokens"] += f"; one epoch is {text_tokens:_}"
    path = printable(shell_word(file), max_chars=5000)
    preamble = f"""\
# Edit this file as you like. The command that wrote it will use your changes, and so does:
#
#   swarm peer --new-swarm --run {path}
#
# With --check it shows what the run would do, and starts nothing. All peers of a run share these settings, so a changed
# file starts a new run from the initial weights. docs/reference/run-file.md lists all keys.
"""
    keys = [*_entries(run, ""), ("format", FORMAT)]
    entries = ["".join(f"{line}\n" for line in _lines(key, value, "", comments)) for key, value in keys]
    sections = [entry for entry in entries if "\n " in entry]
    return "\n".join([preamble, "".join(entry for entry in entries if entry not in sections), *sections])


def _entries(section: Any, at: str) -> Iterator[tuple[str, Any]]:
    """The keys of a dataclass that the file needs, with their values."""
    for field in dataclasses.fields(section):
        value = getattr(section, field.name)
        has_keys = dataclasses.is_dataclass(value) and any(_entries(value, f"{at}{field.name}."))
        if value != default_of(field) or has_keys or _table_key(at + field.name) in ALWAYS_WRITTEN:
            yield field.name, value


def _lines(key: str, value: Any, at: str, comments: dict[str, str]) -> Iterator[str]:
    indent = "  " * at.count(".")
    comment = comments.get(_table_key(at + key), "")
    inner: list[tuple[str, Any]] = []
    if dataclasses.is_dataclass(value):
        inner = list(_entries(value, f"{at}{key}."))
    elif at + key in ("sources", "model.config"):
        inner = list(value.items())
    line = f"{indent}{_scalar(key)}:" if inner else f"{indent}{_scalar(key)}: {_flow(value)}"
    if comment and len(line) > COMMENT_COLUMN:
        yield f"{indent}# {comment}"
    yield f"{line:<{COMMENT_COLUMN}}  # {comment}" if comment and len(line) <= COMMENT_COLUMN else line
    for inner_key, inner_value in inner:
        yield from _lines(inner_key, inner_value, f"{at}{key}.", comments)


def _table_key(key: str) -> str:
    return re.sub(r"^sources\.[^.]+\.", "data.", key)


def _flow(value: Any) -> str:
    """`value` as YAML on one line."""
    if dataclasses.is_dataclass(value):
        value = dict(_entries(value, ""))
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_scalar(key)}: {_flow(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_flow, value)) + "]"
    return _scalar(value)


def _scalar(value: object) -> str:
    if isinstance(value, str):
        # without quotes, YAML would read a name such as `no` or `1e3` as another type
        is_plain = re.fullmatch(r"[A-Za-z][A-Za-z0-9_/.-]*", value) and yaml.load(value, Loader=Yaml) == value
        return value if is_plain else yaml.dump(value, default_style='"', allow_unicode=True, width=2**30).strip()
    if type(value) is int and value >= 10_000:
        return f"{value:_}"
    return json.dumps(value)
