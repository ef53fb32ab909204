"""The model card of an export (README.md): how to use the model, how it was trained, and how to check it.

It has the run config, the tokens of each source, the names of the peers, and the digest of each fragment, which peers
of the run have at the same version. See https://arxiv.org/abs/1810.03993; the Hugging Face hub reads the first lines.
Names come from other people, so they are cleaned before they are written.
"""

import json
import re
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from swarm.config import RunConfig
from swarm.config.describe import data_names
from swarm.errors import ConfigError, HomeError
from swarm.export.exported_run import public_config
from swarm.export.provenance import CARD_FILE, HISTORY_HEADING, PEOPLE_HEADING, Provenance
from swarm.host.files import atomic_write
from swarm.units import printable

FILE = CARD_FILE
BEGIN, END = "<!-- evaluation -->", "<!-- /evaluation -->"
NOT_YET = "`swarm evaluate FOLDER --card` writes further scores here."
CHAT_PROMPT, TEXT_PROMPT = "What can you help me with?", "Once upon a time"
MERGE_COST = {
    "nf4": "The base has 4 bits per weight, as in training, so its matrices differ from the original's by about 9 %"
    " (root mean square). `swarm export --adapter` writes adapters for the original base.",
    "corrected": "The base is rounded as in training, with a correction that keeps what it had learned before.",
    "bf16": "The base is rounded to bfloat16, as in training.",
    "fp32": "That is exact.",
}
ADAPTER_COST = {
    "nf4": "On the original base the model answers slightly differently than in training, where the base had 4 bits per"
    " weight.",
    "corrected": "They were trained on the rounded base, with a correction that keeps what it had learned before.",
    "bf16": "They were trained on the base in bfloat16.",
    "fp32": "On the original base the model computes what was trained.",
}
TOKEN_ROWS = (
    "The rows are stored as PEFT's `trainable_token_indices`. For other programs, and instead of `merge_and_unload` on"
    " a base with a tied head, use the merged model that `swarm export` writes."
)
VERSION_CHECK = (
    "from transformers.utils.versions import require_version",
    "",
    'require_version("transformers>=5.27")  # earlier versions may ignore is_causal',
)
Phases = Sequence[tuple[int | None, str, Mapping[str, float]]]
"""For each phase: (length in swarm tokens or None for the rest of the run, objective, share of each source)."""


@dataclass(frozen=True)
class ModelCardFacts:
    run: RunConfig
    parameters: int
    tokens: int
    """Tokens trained by the swarm: the minimum over all fragments."""
    phases: Phases
    tips: Sequence[tuple[int, int, str]]
    """(version, tokens, digest) of each fragment"""
    names: Sequence[str] = ()
    """The names of peers that took part, as far as they are known"""
    contributors: Sequence[tuple[str | None, int]] = ()
    """The (name, tokens) of each contributor, in descending order. The name None stands for all others."""
    has_bidirectional_prompt: bool = False
    """Whether the tokens of a prompt see each other, as in the last phase"""
    leading_ids: Sequence[int] = ()
    """The token ids to put before a prompt"""
    datasets: Sequence[str] = ()
    """The hub ids of the data sets"""
    is_adapter: bool = False
    """Whether the folder has the adapters alone, in PEFT's layout"""
    is_multimodal: bool = False
    """Whether the base has towers, and the adapters have the names of the model that includes them"""
    needs_wrapper: bool = False
    """`AutoModelForCausalLM` cannot load it"""
    limits: Sequence[str] = ()
    """What programs other than transformers cannot do with the model"""
    amendments: Sequence[tuple[int, int, str]] = ()
    """(version of the first fragment, tokens, what changed) of each change by the run's owner"""
    dtype: str = "float32"
    """The dtype of the weights, for an export of the whole model"""
    results: str = ""
    """The scores and answers of the original and the trained model, as Markdown"""
    is_chat: bool = False
    """Whether the model answers messages in its chat template"""
    example_prompt: str = ""
    """A message that it answers, or a text that it continues"""
    provenance: Provenance = field(default_factory=Provenance)
    unconfirmed: Sequence[tuple[str, int]] = ()
    """The (name, tokens) of contributors that were flagged for a time (averaging/state/agreement.py)"""


def render_model_card(facts: ModelCardFacts) -> str:
    """The card as Markdown."""
    run = facts.run
    history = facts.provenance.safe_history()
    names = ", ".join(_harmless(name, max_chars=200) for name in data_names(trained_part(run, facts.tokens)))
    parts = [
        _front_matter(facts),
        f"# {run.name}",
        f"{_what(facts)}, trained for {facts.tokens:,} tokens by a swarm: people"
        f"'s own computers on ordinary links, without a server. Run `{run.run_id}`.",
        *(["It builds on [earlier training](#earlier-training), which is not counted here."] if history else []),
        *(["## Results", facts.results] if facts.results else []),
        "## Use",
        _use(facts),
        *facts.limits,
        "## Evaluation",
        f"{BEGIN}\n{NOT_YET}\n{END}",
        "## Training",
        *([f"Trained on {names}."] if names else []),
        _sources(facts),
        _folded("The run config", "```json\n" + _config(run) + "\n```"),
        *_amendments(facts.amendments),
        PEOPLE_HEADING,
        _people(facts.contributors, facts.names),
        *_unconfirmed(facts.unconfirmed),
        *([HISTORY_HEADING, history] if history else []),
        "## What is in it",
        *([] if facts.dtype == "float32" else [f"The weights are rounded to {facts.dtype}."]),
        *_adapters(facts),
        "SHA-256 of each fragment's global weights, outer momentum and version. Peers of the run have the same bits:",
        _folded("Digests", _tips(facts.tips)),
    ]
    return "\n\n".join(parts) + "\n"


def add_evaluation(folder: Path, table: str) -> None:
    """Write `table` (Markdown) to the evaluation section of the card in `folder`. Raises ConfigError and HomeError."""
    path = folder.expanduser() / FILE
    try:
        text = path.read_text(encoding="utf-8")
        # whole lines only, since the name of a folder in the card could contain the same words
        place = re.search(rf"^{BEGIN} *$.*?^{END} *$", text, re.MULTILINE | re.DOTALL)
        if place is None:
            raise ConfigError(
                f"{path} has no section for an evaluation",
                why=f"it lacks the lines {BEGIN} and {END}",
                do="export the model again with swarm export, or put these two lines where the table belongs",
            )
        changed = f"{text[: place.start()]}{BEGIN}\n{table}\n{END}{text[place.end() :]}"
        atomic_write(path, changed.encode(), mode=stat.S_IMODE(path.stat().st_mode))
    except FileNotFoundError:
        raise ConfigError(
            f"there is no model card {path}",
            why="only an export of swarm export has one",
            do="export it again",
        ) from None
    except (OSError, UnicodeDecodeError) as error:
        raise HomeError(f"cannot write the model card {path}", why=str(error), do="check permissions") from None


def tokens_by_phase(phases: Phases, tokens: int) -> list[tuple[str, int, dict[str, int]]]:
    """(objective, tokens in it, tokens of each source) of each phase that has begun after this number of swarm tokens.

    Sources are mixed by tokens, so the shares in the run config are those of the training."""
    found: list[tuple[str, int, dict[str, int]]] = []
    left = tokens
    for lasts, objective, mixture in phases:
        here = left if lasts is None else min(left, lasts)
        if here <= 0 and found:
            break
        found.append((objective, here, {source: round(share * here) for source, share in mixture.items()}))
        left -= here
    return found


def trained_part(run: RunConfig, tokens: int) -> RunConfig:
    """The run without the phases that had not begun after `tokens`, and without the sources that only those read.
    It has another `run_id`, which must not be used."""
    last = run.phase_at(tokens - 1)
    if last >= len(run.phases) - 1:
        return run
    used = {name for phase in run.all_phases()[: last + 1] for name in phase.mixture}
    sources = {name: source for name, source in run.sources.items() if name in used}
    return replace(run, sources=sources, phases=[*run.phases[:last], replace(run.phases[last], tokens=None)])


def _what(facts: ModelCardFacts) -> str:
    if not facts.is_adapter:
        return f"A language model of {facts.parameters:,} parameters"
    source = facts.run.model.source
    base = _harmless(source, max_chars=200) if source else "a model"
    return f"LoRA adapters of {facts.parameters:,} parameters for {base}"


def _front_matter(facts: ModelCardFacts) -> str:
    """The YAML that the hub reads. Its values are written as JSON, which is valid YAML."""
    run = facts.run
    values: dict[str, object] = {
        "library_name": "peft" if facts.is_adapter else "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["swarm", *(["prefix-lm"] if facts.has_bidirectional_prompt else [])],
        **facts.provenance.metadata.model_dump(exclude_defaults=True),
    }
    if run.model.source is not None:
        values["base_model"] = run.model.source
    if facts.datasets:
        values["datasets"] = sorted(set(facts.datasets))
    return "\n".join(["---", *(f"{key}: {json.dumps(value)}" for key, value in values.items()), "---"])


def _use(facts: ModelCardFacts) -> str:
    auto = "AutoModelForImageTextToText" if facts.is_adapter and facts.is_multimodal else "AutoModelForCausalLM"
    if facts.needs_wrapper:
        auto = "AutoModelForMultimodalLM"
    lines = [
        "```python",
        "import torch",
        *(["from peft import PeftModel"] if facts.is_adapter else []),
        f"from transformers import {auto}, AutoTokenizer",
        *(VERSION_CHECK if facts.has_bidirectional_prompt else []),
        "",
        'folder = "."  # or where you downloaded it to',
        "tokenizer = AutoTokenizer.from_pretrained(folder)",
        *(_load_adapter(facts.run, auto) if facts.is_adapter else [f"model = {auto}.from_pretrained(folder)"]),
    ]
    if facts.has_bidirectional_prompt:
        lines.append("model.config.is_causal = False  # the prompt is read in both directions; only for generate")
    # a backtick in the prompt could end the block of code
    prompt = repr(facts.example_prompt or (CHAT_PROMPT if facts.is_chat else TEXT_PROMPT)).replace("`", "\\x60")
    if facts.is_chat:
        lines += [
            f'messages = [{{"role": "user", "content": {prompt}}}]',
            'ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt").input_ids',
        ]
    else:
        lines.append(f'ids = tokenizer({prompt}, return_tensors="pt").input_ids')
    if facts.leading_ids:
        leading = ", ".join(map(str, facts.leading_ids))
        lines.append(f"ids = torch.cat([torch.tensor([[{leading}]]), ids], dim=1)  # the token for continuing a text")
    lines += [
        "output = model.generate(ids, max_new_tokens=100)",
        "answer, stops = output[0, ids.shape[1]:], torch.tensor(model.generation_config.eos_token_id)",
        "print(tokenizer.decode(answer[~torch.isin(answer, stops)]))",
        "```",
    ]
    if facts.has_bidirectional_prompt:
        lines += [
            "",
            "It was trained with a causal mask with prefix: the tokens of the prompt see each other, those that are"
            " written see what is before them. `generate` does so with `is_causal = False`, since each new token sees"
            " the cache and nothing else. Do not compute a text's likelihood in one pass that way: each token would"
            " see itself. Leave `is_causal` alone for that, or pass a 4D attention mask.",
        ]
    return "\n".join(lines)


def _load_adapter(run: RunConfig, auto: str) -> list[str]:
    base = run.model.source or "FOLDER"
    revision = run.model.revision
    where = "" if run.model.source else "  # of the model that the run was made from"
    arguments = json.dumps(base) + (f", revision={json.dumps(revision)}" if revision else "")
    resize = f"base.resize_token_embeddings(base.get_input_embeddings().num_embeddings + {run.model.new_rows})"
    return [
        f"base = {auto}.from_pretrained({arguments}){where}",
        *([resize] if run.model.new_rows else []),
        "model = PeftModel.from_pretrained(base, folder)",
    ]


def _sources(facts: ModelCardFacts) -> str:
    rows = ["| phase | objective | source | tokens |", "|-|-|-|-:|"]
    begun = tokens_by_phase(facts.phases, facts.tokens)
    for number, (objective, _, sources) in enumerate(begun, start=1):
        rows += [f"| {number} | {objective} | {source} | {tokens:,} |" for source, tokens in sources.items()]
    if len(begun) < len(facts.phases):
        rows += ["", f"These weights are from before phase {len(begun) + 1} of the run config."]
    if any(len(sources) > 1 for _, _, sources in begun):
        rows += ["", "The tokens of a phase are divided among its sources by their shares of the mixture."]
    return "\n".join(rows)


def _amendments(amendments: Sequence[tuple[int, int, str]]) -> list[str]:
    rows = [f"| {version} | {tokens:,} | {text} |" for version, tokens, text in amendments]
    table = "\n".join(["| from version | after tokens | change |", "|-:|-:|-|", *rows])
    return ["What the run's owner changed while it trained:", table] if rows else []


def _people(contributors: Sequence[tuple[str | None, int]], names: Sequence[str]) -> str:
    total = sum(tokens for _, tokens in contributors)
    rows = [
        f"| {'others' if name is None else _harmless(name)} | {tokens:,} | {tokens / total:.1%} |"
        for name, tokens in contributors
    ]
    listed = {name for name, _ in contributors}
    more = ", ".join(_harmless(name) for name in names if name not in listed)
    if not rows:
        return f"Named contributors: {more}." if more else "No named contributors are known."
    table = "\n".join(["| who | tokens | share |", "|-|-:|-:|", *rows])
    text = f"Tokens in the signed results of all rounds, as the mean over the model's fragments:\n\n{table}"
    return f"{text}\n\nOther named contributors: {more}." if more else text


def _unconfirmed(tokens: Sequence[tuple[str, int]]) -> list[str]:
    listed = ", ".join(f"{_harmless(name)} {count:,}" for name, count in tokens)
    text = "Some of these tokens are unconfirmed, because the updates did not agree with the other peers' at the time"
    return [f"{text}: {listed}."] if tokens else []


def _harmless(name: str, *, max_chars: int = 40) -> str:
    return "`" + re.sub(r"[`|<>\[\]]", "?", printable(name, max_chars=max_chars)) + "`"


def _adapters(facts: ModelCardFacts) -> list[str]:
    lora = facts.run.model.lora
    if lora is None:
        return []
    trained = f"Adapters of rank {lora.rank} on a frozen base ({lora.base})"
    if lora.token_ids:
        trained += f", with the rows of {len(lora.token_ids):,} of its tokens"
    kind = "corrected" if lora.base != "fp32" and lora.correction_rank else lora.base
    if facts.is_adapter:
        return [f"{trained}. {ADAPTER_COST[kind]}", *([TOKEN_ROWS] if lora.token_ids else [])]
    cost = "" if lora.base == "fp32" and facts.dtype != "float32" else f"{MERGE_COST[kind]} "
    return [f"{trained}, merged into it here. {cost}Only the adapters were trained, and the digests refer to them:"]


def _tips(tips: Sequence[tuple[int, int, str]]) -> str:
    rows = ["| fragment | version | tokens | digest |", "|-:|-:|-:|-|"]
    for index, (version, tokens, digest) in enumerate(tips):
        rows.append(f"| {index} | {version} | {tokens:,} | `{digest}` |")
    return "\n".join(rows)


def _folded(title: str, text: str) -> str:
    return f"<details><summary>{title}</summary>\n\n{text}\n\n</details>"


def _config(run: RunConfig) -> str:
    return json.dumps(json.loads(public_config(run)), indent=1, sort_keys=True)
