"""Which text a run trains on: its sources, and the phases that mix them. Part of the run config.

A run has `sources`, each with a name and a format, or `data`, which stands for one plain text. `phases` set the shares
in which sources are mixed, the objective, and the length in tokens of the whole swarm. The recipe of GPT-JT
(https://huggingface.co/togethercomputer/GPT-JT-6B-v1) is two phases over four sources.

To add a text format, see `FORMATS`.
"""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from swarm.config.objectives import OBJECTIVE_SPECS, ObjectiveSpec
from swarm.config.reader import need
from swarm.errors import ConfigError


@dataclass(frozen=True)
class TextFormat:
    """The column names of a format. Plain text has a single column, `text_field`, and lists none here."""

    prompt_and_answer: tuple[tuple[str, str], ...] = ()
    """Possible names of a task's prompt and answer columns. The first pair that a row has is used"""
    definition: str = ""
    """A required column with the task's description"""
    row_id: str = ""
    """An optional column with an id that is unique within the task"""


TASK_COLUMNS = (("inputs_pretokenized", "targets_pretokenized"), ("inputs", "targets"))
"""In bigscience/P3 the short names hold another model's token ids, and the long names hold the text"""
FORMATS = {
    "text": TextFormat(),
    "p3": TextFormat(TASK_COLUMNS),  # https://arxiv.org/abs/2110.08207
    "natural-instructions": TextFormat(TASK_COLUMNS, definition="definition", row_id="id"),  # arxiv.org/abs/2204.07705
    "cot": TextFormat(TASK_COLUMNS),
    "chat": TextFormat(),  # its columns are in data/text/chat_columns.py
    "pairs": TextFormat(),  # these two are in data/text/post_training_rows.py
    "prompts": TextFormat(),
}
"""What `sources.NAME.format` may be. To add a format, add a line: its rows are then read from .jsonl, .jsonl.zst and
.parquet files and from data sets on the Hugging Face hub. If it also has .json files of its own structure, add a
function that reads them to `JSON_READERS` in data/files/task_files.py. Name the format in `SourceConfig.format` below,
which the manual shows."""
TASK_FORMATS = tuple(name for name, one in FORMATS.items() if one.prompt_and_answer)
CHAT_FORMATS = ("chat", "pairs", "prompts")
OBJECTIVES = tuple(name for name, spec in OBJECTIVE_SPECS.items() if spec.is_supervised)
MAX_SHOTS, MAX_GROUP_SIZE = 64, 256
BUILTIN_REWARDS = ("exact", "number", "regex", "json")
COPYING_REWARDS = ("exact", "json")
"""They reward nothing that is much longer than the given answer"""
REWARD_FILE = re.compile(r"[^\x00-\x1f]+\.py:[A-Za-z_]\w*")
COLUMN_PARTS = (
    "messages", "system", "prompt", "context", "choices", "history", "tools", "reasoning", "answer", "chosen",
    "rejected", "label",
)  # fmt: skip
"""The parts of a row whose column a source can name"""
HELD_OUT_BY = ("size", "document", "name")
HIDDEN_TEXT = "hidden_text"
MARKS = {
    "inner_splits": "splits in a column, on the hub, or joined to another word of a file's name",
    "prompt_parts": "parts of a prompt beside a list of rows, or in columns with rare names",
    "split_words": "splits that are a word in the name of a text file, as in tales-valid.txt",
    "split_folders": "splits that a folder or an extension names",
    "document_ends": "ends of documents other than a line <|endoftext|> in a .txt file",
    "doc_tags": "<doc> tags, and the ends of documents in a file whose extension names a split",
    "pdf_hyphens": "the hyphens of compounds at the line ends of a PDF",
    "segments": "the labels of the segments of a row",
    "lost_files": "that most of the data cannot be read, or that the text of a PDF is garbled",
    "shown_text": "how its program shows a cell or a Word document, and that a page with a stamp is a scan",
    HIDDEN_TEXT: "that a sheet, a row, a column or a text in Word is hidden",
    "rare_encodings": "that an encoding is too rare to be detected",
    "data_values": "that JSON in a prompt or an answer is data, although it resembles messages",
    "media": "that a chat is about a picture, a sound or a video outside its text",
    "free_text": "that short answers are free text, whose exact matches validation need not count",
    "same_sample": "that runs with any seed are validated on the same sample of the held-out rows",
    "more_tokens": "the access tokens of further services, such as Groq and OpenRouter",
}
"""What `ignored_marks` may list. A mark that a run noticed only midway would put trained text among the held-out."""
REWARD_CHOICES = "exact, number, regex, json, or FILE.py:FUNCTION"


@dataclass(frozen=True)
class DataConfig:
    """The text of a run with a single source: exactly one of `stdlib`, `files` and `hub`."""

    stdlib: bool = False
    """Train on the Python standard library and its documentation: about 10 MB that every machine has"""
    files: list[str] = field(default_factory=list)
    """Files, folders or glob patterns: [texts and tables](data.md#files)"""
    hub: str | None = None
    """Data set on the Hugging Face hub, such as `roneneldan/TinyStories`"""
    revision: str | None = None
    """Branch, tag or commit of the hub data set"""
    subset: str | None = None
    """Subset (configuration) of the hub data set"""
    split: str = "train"
    """Split of the hub data set"""
    text_field: str = "text"
    """Column or key that holds the text"""
    held_out_percent: float = 4.0
    """Percent of the documents that no peer trains on, so that they can measure the model. Chosen by the hash of their
    content"""
    all_files: bool = False
    """Also read what folders and patterns leave out: files of credentials, files named in `.gitignore`, dependencies,
    and links that lead outside. It does not apply to the folder that a joining peer names with `--data`"""
    eval_files: list[str] = field(default_factory=list)
    """Files, folders or glob patterns to [validate on](data.md#validation-data), in place of `held_out_percent`"""
    commit: str = ""
    """Commit of the hub data set that all peers read. Filled in by the peer that starts the run"""
    encoding: str = ""
    """[Encoding](data.md#encodings) of the local files that are not Unicode. Default: detected"""
    files_digest: str = ""
    """Identifies the files of a hub data set's conversion to parquet, whose `commit` the hub may delete. Filled in by
    the peer that starts the run"""
    held_out_by: str = "size"
    """What `held_out_percent` counts: the `size` of the text, each whole `document`, or each `name` of a file or row"""
    ignored_marks: list[str] = field(default_factory=list)
    """Marks of splits and document ends that this run does not act on, so that its held-out documents stay the same.
    Filled in when a stored run is upgraded"""


@dataclass(frozen=True)
class SourceConfig:
    """One of the texts or sets of tasks that a run mixes: `stdlib`, `files`, `hub`, or `hub` with `files`."""

    format: str = "text"
    """What the rows or files hold: `text`; `p3` (tasks with `inputs` and `targets`); `natural-instructions` (the folder
    of its repository, or rows with `definition`, `inputs` and `targets`); `cot` (chains of thought: rows with `inputs`
    and `targets`, or a JSON file of subject and text); `chat` (chats, instructions, or prompts with their completions);
    `pairs` or `prompts` (for [`dpo` and `grpo`](other-jobs.md#preferences-and-rewards)). Default: found from the
    columns when the run is started"""
    stdlib: bool = False
    """Train on the Python standard library and its documentation; only with `format: text`"""
    files: list[str] = field(default_factory=list)
    """Files, folders or glob patterns: [texts and tables](data.md#files), or the folder of `natural-instructions`. With
    `hub`: files or patterns inside the data set"""
    hub: str | None = None
    """Data set on the Hugging Face hub, such as `roneneldan/TinyStories`"""
    revision: str | None = None
    """Branch, tag or commit of the hub data set"""
    subset: str | None = None
    """Subset (configuration) of the hub data set"""
    split: str = "train"
    """Split of the hub data set"""
    text_field: str = "text"
    """Column or key that holds the text; with `format: chat`, the messages or the answer, if its name is not a usual
    one"""
    prompt_field: str | None = None
    """Column or key that holds the prompt, with `format: chat`, if its name is not a usual one. `text_field` is then
    the answer"""
    train_on_inputs: bool = False
    """With `format: chat`: learn all turns, and not only the assistant's"""
    streaming: bool = False
    """Read the data during training and keep none of it, for data that is larger than memory"""
    shots: int = 4
    """Largest number of solved examples before the question in a task"""
    held_out_percent: float = 1.0
    """Percent of the documents or examples that no peer trains on, so that they can measure the model. Chosen by the
    hash of their text or prompt"""
    all_files: bool = False
    """Also read what folders and patterns leave out: files of credentials, files named in `.gitignore`, dependencies,
    and links that lead outside. It does not apply to the folder that a joining peer names with `--data`"""
    eval_files: list[str] = field(default_factory=list)
    """Files, folders or glob patterns to [validate on](data.md#validation-data), in place of `held_out_percent`"""
    columns: dict[str, str] = field(default_factory=dict)
    """The [column of each part](data.md#naming-columns) of a chat, pair or prompt whose name is not a usual one, such
    as `{answer: meta.result}`"""
    system_prompt: str = ""
    """System message for the chats, pairs and prompts that have none"""
    commit: str = ""
    """Commit of the hub data set that all peers read. Filled in by the peer that starts the run"""
    encoding: str = ""
    """[Encoding](data.md#encodings) of the local files that are not Unicode. Default: detected"""
    documents: bool = False
    """With `format: chat`: also learn the [plain text among its files](data.md#files)"""
    files_digest: str = ""
    """Identifies the files of a hub data set's conversion to parquet, whose `commit` the hub may delete. Filled in by
    the peer that starts the run"""
    fill_rows: bool = False
    """For tasks: draw them uniformly, [fill each row](reference/input-formats.md#rows-of-tasks) with examples of one
    task, and learn many of its answers. `shots` then applies only to validation"""
    classification_share: float = 0.0
    """With `fill_rows`: share of the rows that are drawn only among the tasks with few different answers"""
    cut_prompts: bool = False
    """Shorten the prompt of an example that is [too long](data.md#long-rows), instead of leaving the example out"""
    longest_example: int = 0
    """Tokens of the longest example in a shared text or on the hub, if it exceeds a row. Filled in by the peer that
    starts the run"""
    held_out_by: str = "size"
    """What `held_out_percent` counts: the `size` of the text, each whole `document`, or each `name` of a file or row"""
    ignored_marks: list[str] = field(default_factory=list)
    """Marks of splits and document ends that this run does not act on, so that its held-out documents stay the same.
    Filled in when a stored run is upgraded"""

    def __eq__(self, other: object) -> bool:
        """Sources are compared by their settings."""
        return isinstance(other, SourceConfig) and vars(self) == vars(other)


class ConcatenatedSource(SourceConfig):
    """The `data` of a run without phases. Its documents are joined in the order of their names, over all patterns."""


class SourceWithColumns(SourceConfig):
    """A source whose tables are read for all their columns (`RowReader.samples`), which no run trains on."""


def without_hidden_text(source: SourceConfig) -> SourceConfig:
    """How a stored source reads only what its files show, such as those that are added to its shared text."""
    return replace(source, ignored_marks=[mark for mark in source.ignored_marks if mark != HIDDEN_TEXT])


def source_to_read(source: DataConfig | SourceConfig, *, is_concatenated: bool) -> SourceConfig:
    return (ConcatenatedSource if is_concatenated else SourceConfig)(**vars(source))


@dataclass(frozen=True)
class PhaseConfig:
    """A part of the run, with an objective and a mixture of sources."""

    tokens: int | None = None
    """Length in tokens of the whole swarm, so that all peers change phase together. The last phase may leave it out and
    then lasts until `train.total_tokens`"""
    objective: str = "causal"
    """What the model learns from the text: `causal`, `answers`, `prefix`, `ul2`, `ul2r`, or `dpo` or
    `grpo`. Of chats it learns only the answers, with `causal` or `answers`"""
    mixture: dict[str, float] = field(default_factory=dict)
    """Share of the tokens for each source, such as `{tasks: 1, text: 3}`. Default: the same for every source"""
    beta: float = 0.1
    """With `dpo`: higher values keep the model closer to its base"""
    reward: str = ""
    """With `grpo`: `exact`, `number`, `regex`, `json`, or `FILE.py:FUNCTION` without a folder. Each peer names its own
    copy of a file with `--reward`"""
    reward_digest: str = ""
    """With `grpo`: SHA-256 of the reward file"""
    group_size: int = 8
    """With `grpo`: answers that are sampled for each prompt"""
    max_answer_tokens: int = 256
    """With `grpo`: length at which a sampled answer is cut off"""

    @property
    def spec(self) -> ObjectiveSpec:
        return OBJECTIVE_SPECS[self.objective.partition(":")[0]]


def check_data(data: DataConfig) -> None:
    """Validate the `data` section. Raises ConfigError that names the key."""
    given = data.stdlib + bool(data.files) + (data.hub is not None)
    need(given == 1, "data needs exactly one of stdlib, files and hub")
    need(0 < data.held_out_percent <= 50, "data.held_out_percent must be over 0 and at most 50")


def check_source_keys(sources: dict[str, SourceConfig]) -> None:
    """Validate the keys that all kinds of sources have. `sources`: those of `RunConfig.named_sources`. Raises
    ConfigError that names the key."""
    for name, source in sources.items():
        need(re.fullmatch("([0-9a-f]{40})?", source.commit) is not None, f"commit of {name} must be 40 hex digits")
        need(source.held_out_by in HELD_OUT_BY, f"held_out_by of {name} must be {one_of(HELD_OUT_BY)}")
        need(MARKS.keys() >= {*source.ignored_marks}, f"ignored_marks of {name} can be {one_of(MARKS)}")
        need(source.format in TASK_FORMATS or not source.fill_rows, f"fill_rows of {name} needs a format of tasks")
        need(source.fill_rows or not source.classification_share, f"classification_share of {name} needs fill_rows")
        need(0 <= source.classification_share <= 1, f"classification_share of {name} must be 0 to 1")
        need(source.format == "chat" or not source.documents, f"documents of {name} needs format: chat")
        check_encoding(source.encoding)
        is_local = source.hub is None and not source.stdlib
        need(is_local or not source.eval_files, f"eval_files of {name} is only for a source of local files")


def check_encoding(name: str) -> None:
    """Raise ConfigError unless the name is empty or that of a text encoding."""
    try:
        b"\n".decode(name or "utf-8", "surrogateescape")
    except LookupError, ValueError:
        raise ConfigError(
            f"the encoding {name[:60]!r} cannot be used",
            do="use a name such as windows-1252, gb18030 or shift_jis. UTF-8 and UTF-16 need none",
        ) from None


def check_sources(sources: dict[str, SourceConfig]) -> None:
    """Validate the `sources` section. Raises ConfigError that names the key."""
    for name, source in sources.items():
        at = f"sources.{name}"
        fits = re.fullmatch(r"[a-z0-9][a-z0-9-]{0,39}", name) is not None
        need(fits, "a name in sources must be 1-40 of a-z, 0-9 and -", f"got {name[:60]!r}")
        need(not (source.stdlib and (source.files or source.hub)), f"{at}.stdlib excludes files and hub")
        need(source.stdlib or bool(source.files) or source.hub is not None, f"{at} needs stdlib, files or hub")
        why = f"got {source.format[:60]!r}"
        need(source.format in FORMATS, f"{at}.format must be {one_of(FORMATS)}", why)
        need(not source.stdlib or source.format == "text", f"{at}.stdlib requires format: text")
        need(not (source.stdlib and source.streaming), f"{at}.stdlib cannot be streamed")
        need(0 <= source.shots <= MAX_SHOTS, f"{at}.shots must be 0 to {MAX_SHOTS}")
        need(0 < source.held_out_percent <= 50, f"{at}.held_out_percent must be over 0 and at most 50")
        unknown = [part[:60] for part in source.columns if part not in COLUMN_PARTS]
        need(not unknown, f"{at}.columns has no part {', '.join(unknown)}", f"the parts are {', '.join(COLUMN_PARTS)}")


def check_phases(phases: list[PhaseConfig], sources: dict[str, SourceConfig], *, total_tokens: int) -> None:
    """Validate the `phases` section. Raises ConfigError that names the key. `sources`: those of the run, by name; empty
    if the run has `data`."""
    for number, phase in enumerate(phases):
        at = f"phases[{number}]"
        name = phase.objective.partition(":")[0]
        is_known = name in OBJECTIVE_SPECS and (name == phase.objective or phase.spec.is_supervised)
        need(is_known, f"{at}.objective must be {one_of(OBJECTIVE_SPECS)}", f"got {phase.objective[:60]!r}")
        unknown = [key for key in phase.mixture if key not in sources]
        there = f"sources are: {', '.join(sources)}" if sources else "the run has `data`, which is the only source"
        need(not unknown, f"{at}.mixture names no source: {', '.join(map(repr, unknown))[:200]}", there)
        shares = all(math.isfinite(share) and 0 < share <= 1e6 for share in phase.mixture.values())
        need(shares, f"{at}.mixture: each share must be over 0", "leave out a source that is not wanted")
        need(phase.tokens is None or phase.tokens > 0, f"{at}.tokens must be over 0")
        last = number == len(phases) - 1
        need(last or phase.tokens is not None, f"{at}.tokens is missing", "only the last phase may leave it out")
        chats = [key for key in phase.mixture or sources if sources[key].format in CHAT_FORMATS]
        why = f"{', '.join(chats)} holds chats, whose prompts a model reads in one direction: use answers"
        need(not (chats and phase.spec.has_prefix), f"{at}.objective cannot be {name}", why)
        _check_objective(phase, at, sources, is_alone=len(phases) == 1)
    counts = [phase.tokens for phase in phases if phase.tokens is not None]
    if len(counts) < len(phases):
        need(
            sum(counts) < total_tokens,
            f"phases[{len(phases) - 1}] never begins",
            f"those before it last {sum(counts)} tokens, train.total_tokens is {total_tokens}",
        )
    elif phases:
        what = "the phases' tokens do not add up to train.total_tokens"
        need(sum(counts) == total_tokens, what, f"{sum(counts)} and {total_tokens}: omit the last phase's tokens")
    unused = [name for name in sources if phases and not any(name in (p.mixture or sources) for p in phases)]
    need(not unused, f"sources.{', sources.'.join(unused)}: no phase uses it", "leave it out, or give it a share")


def _check_objective(phase: PhaseConfig, at: str, sources: dict[str, SourceConfig], *, is_alone: bool) -> None:
    for key, value in vars(phase).items():
        users = [name for name, spec in OBJECTIVE_SPECS.items() if key in spec.keys]
        if users and phase.objective not in users:
            need(value == getattr(PhaseConfig, key), f"{at}.{key} is only for the objective {one_of(users)}")
    wanted = phase.spec.row_format
    if wanted is None:
        return
    need(is_alone, f"{at}.objective {phase.objective} must be the only phase", "start it from an exported model")
    fits = {source.format for source in sources.values()} == {wanted}
    need(fits, f"{at}.objective {phase.objective} needs sources with format: {wanted}")
    need(0 < phase.beta <= 100, f"{at}.beta must be over 0 and at most 100")
    need(2 <= phase.group_size <= MAX_GROUP_SIZE, f"{at}.group_size must be 2 to {MAX_GROUP_SIZE}")
    need(phase.max_answer_tokens > 0, f"{at}.max_answer_tokens must be over 0")
    if phase.spec.samples_answers:
        # friends are told to type this name, so it must mean nothing to a shell
        is_file = re.fullmatch(r"\w[\w.-]{0,99}\.py:[A-Za-z_]\w{0,99}", phase.reward) is not None
        why = f"got {phase.reward[:60]!r}; a file's name has no folder, and only letters, digits, _, - and ."
        need(is_file or phase.reward in BUILTIN_REWARDS, f"{at}.reward must be {REWARD_CHOICES}", why)
        has_digest = re.fullmatch("[0-9a-f]{64}" if is_file else "", phase.reward_digest) is not None
        need(has_digest, f"{at}.reward_digest must be the SHA-256 of the reward file, if there is one")


def check_post_training(phases: list[PhaseConfig], *, has_adapters: bool, sequence_length: int) -> None:
    """What the objectives need of the rest of a run config. Raises ConfigError that names the key."""
    for phase in phases:
        why = "its reference model is the base with the adapters off"
        need(has_adapters or not phase.spec.needs_reference, f"the objective {phase.objective} needs model.lora", why)
        fits = not phase.spec.samples_answers or phase.max_answer_tokens < sequence_length
        need(fits, "max_answer_tokens must be less than train.sequence_length", "a row holds a prompt and an answer")


def one_of(names: Iterable[str]) -> str:
    """List alternatives. "a, b or c", for messages."""
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last
