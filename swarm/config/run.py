"""`RunConfig`: the settings that all peers of a run share.

People write it as YAML, and peers exchange it as canonical JSON. `run_id` is its name and the first 12 hex digits of
the SHA-256 of that JSON, so a changed config is another run.

The text below each field of a run config is its row in docs/reference/run-file.md (scripts/docs_tables.py).
"""

import copy
import dataclasses
import functools
import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from swarm.config import plugins
from swarm.config.access import MAX_TICKET_BYTES, AccessConfig
from swarm.config.averaging import AveragingConfig, AveragingMethod, WireBits, check_averaging
from swarm.config.data import (
    DataConfig,
    PhaseConfig,
    SourceConfig,
    check_data,
    check_phases,
    check_post_training,
    check_source_keys,
    check_sources,
    one_of,
    source_to_read,
)
from swarm.config.home_paths import RUN_FILES, in_home
from swarm.config.loop import LoopConfig
from swarm.config.lora import MAX_VOCABULARY, LoraConfig
from swarm.config.migration import FORMAT, format_of, upgraded
from swarm.config.objectives import ObjectiveSpec
from swarm.config.optimizers import OptimizerSpec, optimizer_spec
from swarm.config.packing import MAX_PACKED_BYTES, MAX_RUN_CONFIG_BYTES, pack_config
from swarm.config.peer import MAX_FRAGMENTS
from swarm.config.reader import dataclass_from_dict, default_of, has_text_keys, load_yaml, need, short_repr
from swarm.errors import ConfigError
from swarm.units import is_path

MAX_EXTRAS_BYTES = 2**34
FEWEST_LONG_RUN_TOKENS = 1_000_000
"""A pretrained model is only fine-tuned unless the run has more tokens than this, and than the model has parameters"""
CHOICES = {"cuts": ("work", "memory"), "towers": ("extras", "trained")}


@dataclass(frozen=True)
class ModelConfig:
    """Which model: `config`, or `source`, or both. With both, the weights are those of `source`, and the keys of
    `config` replace those of its own."""

    config: dict[str, Any] | None = None
    """Hugging Face config as in `config.json`, with `model_type`. Without `source`, the weights start random, from the
    run's `seed`"""
    source: str | None = None
    """Folder in Hugging Face layout, or hub id, of the weights to start from"""
    revision: str | None = None
    """Branch, tag or commit of the hub id. The peer that starts the run fills in the commit"""
    lora: LoraConfig | None = None
    """Train small adapters on a frozen model. Default: all weights are trained"""
    from_scratch: bool = False
    """Records that the weights began random, so that an export claims no chat template or generation settings from the
    tokenizer's folder"""
    new_rows: int = 0
    """Rows that are [added](settings.md#pretrained-models) to the pretrained embedding and head. The peer that starts
    the run raises it to what the tokenizer and the objectives need"""


@dataclass(frozen=True)
class TrainConfig:
    """The inner steps, which each peer makes by itself."""

    sequence_length: int = 128
    """Tokens per sequence"""
    batch_sequences: int = 8
    """Sequences in one inner step of one peer"""
    optimizer: str = "adamw"
    """Optimizer of the inner steps: `adamw`, or `muon` for the matrices in the blocks. From random weights `muon`
    needs fewer tokens, but each step takes longer. Fine-tune a model with the optimizer that it was pretrained with.
    [Other names](python.md#an-inner-optimizer), such as `sgd`, are those of `torch.optim` or of a plug-in"""
    learning_rate: float = 1e-3
    """Learning rate after the warm-up. It then falls on a cosine, unless there is a `plateau`"""
    final_learning_rate: float = 0.1
    """Learning rate at the end of the run, as a fraction of `learning_rate`"""
    warmup_tokens: int = 0
    """Swarm tokens over which the learning rate rises from 0"""
    total_tokens: int = 1_000_000
    """Length of the run, and of the learning-rate schedule, in tokens of the whole swarm. In an adaptive run, these
    are the tokens that one peer alone would train, and several peers together train somewhat more"""
    betas: tuple[float, float] = (0.9, 0.95)
    """Decay of AdamW's first and second moment"""
    weight_decay: float = 0.1
    """Weight decay of matrices and embeddings; norms and biases have none"""
    clip_norm: float = 1.0
    """Largest norm of each fragment's gradient; a longer one is scaled down. 0: no clipping"""
    embedding_epsilon: float = 0.0
    """AdamW's epsilon for the embedding and the head, as a multiple of the root mean square of their gradient. With 0,
    each peer that has not seen a token lately makes it less likely at the full rate, so rare tokens are underrated"""
    embedding_rate: float = 1.0
    """Learning rate of the embedding and the head, as a multiple of `learning_rate`. It makes up for the shorter steps
    that `embedding_epsilon` gives them"""
    ramp_steps: int = 20
    """Steps over which the learning rate of a new inner optimizer rises, while it estimates its second moments"""
    epochs: float = 0.0
    """Passes over each text that a member of a private, adaptive run brings. The run grows by them. With 0, the texts
    share `total_tokens`"""
    plateau: float = 0.0
    """Share of the run until which the learning rate stays at its peak, before it falls linearly. Until then the run
    can be extended without a jump in the rate. 0: a cosine"""
    muon_momentum: float = 0.95
    """Momentum of Muon. A lower one leaves more room for outer momentum"""
    vector_rate: float = 1.0
    """Learning rate of norms and of biases outside the LM head, as a multiple of `learning_rate`"""
    default_rate: float | None = None
    """The `learning_rate` that swarm has chosen, if the user has not. While the two are equal, the run
    [lowers a rate that harms the model](settings.md#a-default-rate-that-does-harm)"""
    optimizer_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Further keyword arguments of an optimizer of `torch.optim` or of a plug-in, such as `{momentum: 0.9}`"""

    @property
    def optimizer_spec(self) -> OptimizerSpec:
        """The description of the inner optimizer. Raises PluginError."""
        return optimizer_spec(self.optimizer)

    @property
    def step_tokens(self) -> int:
        return self.sequence_length * self.batch_sequences

    @property
    def steps(self) -> float:
        return self.total_tokens / self.step_tokens

    @property
    def embeddings_differ(self) -> bool:
        """Whether the embedding and the head take other steps than the rest."""
        return (self.embedding_epsilon, self.embedding_rate) != (0, 1)


@dataclass(frozen=True)
class PipelineConfig:
    """How microbatches travel between peers that hold parts of the model."""

    activation_bits: int = 8
    """The preferred bits per value of the activations that are sent. With 8, stages use as few as 4 on a slow line, and
    with 4 on any line. In both cases they use more if the gradient needs it. 32 is exact, as `mode: sync` always is"""


@dataclass(frozen=True)
class RunConfig:
    """What a swarm trains. All its peers agree on every byte of it."""

    name: str
    """Name of the run, which its run id begins with: 1 to 40 characters of a-z, 0-9 and -"""
    model: ModelConfig
    """Model to train"""
    data: DataConfig | None = None
    """Text to train on. A run has either `data` or `sources`"""
    sources: dict[str, SourceConfig] = field(default_factory=dict)
    """Several texts or sets of tasks, by name"""
    phases: list[PhaseConfig] = field(default_factory=list)
    """Parts of the run, one after the other, each with its objective and mixture of sources. Default: one phase of
    plain causal text, with the same share for each source"""
    tokenizer: str = "bytes"
    """`bytes`, a folder, or a hub id"""
    fragments: int = 4
    """Number of parts that the model is cut into. Each is placed, averaged and downloaded by itself. At most one per
    block of the model"""
    seed: int = 0
    """Seed of the random weights and of the order of the text"""
    train: TrainConfig = field(default_factory=TrainConfig)
    """Inner steps, which each peer makes by itself"""
    averaging: AveragingConfig = field(default_factory=AveragingConfig)
    """Rounds, in which the peers' weights are averaged"""
    pipeline: PipelineConfig = field(default_factory=PipelineConfig)
    """What is sent between peers that hold different parts of the model"""
    initial_digests: list[str] = field(default_factory=list)
    """SHA-256 of each fragment at version 0, so that a peer that joins can check it. Filled in by the peer that starts
    the run"""
    base_digests: list[str] = field(default_factory=list)
    """Digest of each fragment's frozen base, for runs with `model.lora`. Filled in by the peer that starts the run"""
    access: AccessConfig | None = None
    """Who may take part. Default: everyone, and the peer that starts the run is its owner"""
    tokenizer_digest: str = ""
    """Digest of the tokenizer's files. Filled in by the peer that starts the run"""
    nonce: str = ""
    """Distinguishes runs started from the same file. Drawn by the peer that starts the run"""
    share_text: bool = False
    """Send the files of the peer that starts the run to all peers that join, so that they need no text of their own"""
    text_digest: str = ""
    """SHA-256 of the list of shared files and their chunks, with `share_text`. Filled in by the peer that starts the
    run"""
    extras_digest: str = ""
    """SHA-256 of what a model from a folder has beside its language model's weights: buffers, towers and processor
    files. Peers that join receive them. Filled in by the peer that starts the run"""
    extras_bytes: int = 0
    """Size of those. Filled in by the peer that starts the run"""
    tokenizer_revision: str = ""
    """Branch, tag or commit of a `tokenizer` on the hub. The peer that starts the run fills in the
    commit, by default the model's if both have the same hub id"""
    loop: LoopConfig | None = None
    """Marks the run of a [training script](python.md#your-own-loop), which has neither `model` nor text. Filled in
    by the peer that starts the run"""
    cuts: str = "work"
    """What the fragments of a small frozen base have in equal shares: `work` or `memory`"""
    towers: str = "extras"
    """Where the vision and audio towers of a multimodal model are: among the `extras`, or `trained` in the fragments"""
    invitations_have_key: bool = True
    """Whether invitations hold the key of a mailbox. Without it, the run has no mailbox"""
    plugin_digests: dict[str, str] = field(default_factory=dict)
    """Digests of what the run's [plug-ins](python.md#plug-ins) compute from fixed inputs. Filled in by the peer that
    starts the run"""

    def __post_init__(self) -> None:
        _check_run(self)

    @functools.cached_property
    def _json(self) -> bytes:
        """`stored_as` sets this. `dataclasses.replace` does not carry it over, and so makes another run."""
        return _to_json(self)

    @functools.cached_property
    def run_id(self) -> str:
        return f"{self.name}-{hashlib.sha256(canonical_json(self)).hexdigest()[:12]}"

    @property
    def wire_bits(self) -> WireBits:
        """The most bits per value of the (activations, gradients) that pipeline stages send."""
        return self.averaging.method.wire_bits[self.pipeline.activation_bits]

    def is_buffer_fragment(self, index: int) -> bool:
        """Whether a fragment has statistics that forward passes estimate, instead of weights that steps move."""
        return self.loop is not None and self.loop.buffer_fragment == index

    @property
    def is_private(self) -> bool:
        """Whether peers need an invitation."""
        return self.access is not None and self.access.join == "invite"

    @property
    def shares_base(self) -> bool:
        """Whether peers send each other the frozen base."""
        return bool(self.base_digests)

    @property
    def has_common_text(self) -> bool:
        """Whether all peers get the same text, from each other or from a commit on the hub."""
        return self.share_text or (self.loop is None and all(one.commit for one in self.named_sources().values()))

    @property
    def shares_tokenizer(self) -> bool:
        return bool(self.tokenizer_digest) and is_path(self.tokenizer)

    def trusts(self, peer_id: str) -> bool:
        """Whether that peer's contributions count in full even if they differ from the others'. This holds for the
        owner, and for all peers of a run that needs an invitation."""
        return self.access is not None and (self.is_private or self.access.owner == peer_id)

    @property
    def is_mixture(self) -> bool:
        """Whether several texts share a row without seeing each other. A run with `data` and without phases has one
        continuous stream of text instead."""
        return self.data is None or bool(self.phases)

    def named_sources(self) -> dict[str, SourceConfig]:
        """All sources by name. `data` is read as one source with the name "data"."""
        sources: Mapping[str, DataConfig | SourceConfig] = self.sources if self.data is None else {"data": self.data}
        return {name: source_to_read(source, is_concatenated=not self.is_mixture) for name, source in sources.items()}

    def with_sources(self, sources: dict[str, SourceConfig], **changes: Any) -> RunConfig:
        """This run with `sources` in place of its text. They may be derived from `named_sources`."""
        plain = {name: SourceConfig(**dataclasses.asdict(source)) for name, source in sources.items()}
        return dataclasses.replace(self, data=None, sources=plain, **changes)

    def with_default_rate(self) -> RunConfig:
        """This run with its learning rate marked as a default, if a rise of its held-out loss would be a sign of harm.
        That of a long run rises until the rate decays, and validation measures only what the last phase teaches."""
        method = self.averaging.method
        if self.model.from_scratch or method.is_long or method.is_exact or len(self.phases) > 1:
            return self
        return dataclasses.replace(self, train=dataclasses.replace(self.train, default_rate=self.train.learning_rate))

    def all_phases(self) -> list[PhaseConfig]:
        """The run's phases, at least one, each with the share of every source in it; the shares of a phase add up to
        1."""
        names = self.named_sources()
        phases = self.phases or [PhaseConfig()]
        mixtures = [phase.mixture or dict.fromkeys(names, 1.0) for phase in phases]
        return [
            dataclasses.replace(phase, mixture={name: share / sum(of.values()) for name, share in of.items()})
            for phase, of in zip(phases, mixtures, strict=True)
        ]

    @property
    def objective(self) -> ObjectiveSpec:
        """The objective of the last phase. Only supervised runs have more than one phase."""
        return (self.phases or [PhaseConfig()])[-1].spec

    def phase_lengths(self) -> list[int]:
        """The tokens of each of `all_phases`."""
        earlier = [phase.tokens or 0 for phase in self.phases[:-1]]
        return [*earlier, self.train.total_tokens - sum(earlier)]

    def phase_at(self, swarm_tokens: int) -> int:
        """Number of the phase that the swarm is in, from 0; after the end of the run, the last."""
        end = 0
        last = max(0, len(self.phases) - 1)
        for number, phase in enumerate(self.phases[:last]):
            end += phase.tokens or 0
            if swarm_tokens < end:
                return number
        return last


def canonical_json(run: RunConfig) -> bytes:
    """The JSON text that is stored and sent, and whose SHA-256 names the run."""
    return run._json


def stored_as(run: RunConfig, text: bytes) -> RunConfig:
    """A copy of `run` whose JSON text, and with it whose id, is `text`."""
    stored = copy.copy(run)
    vars(stored).pop("run_id", None)
    vars(stored)["_json"] = text
    return stored


def _to_json(run: RunConfig) -> bytes:
    """Sorted keys, no spaces, ASCII. Raises ConfigError for values that JSON cannot hold."""
    try:
        document = _document(run) | {"format": FORMAT}
        json.dumps(document, ensure_ascii=False).encode()  # half a surrogate pair is no text, though ASCII spells it
        return json.dumps(document, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(
            "the run config cannot be written as JSON",
            why=str(error)[:200],
            do="use text, finite numbers, true, false, null, lists, and keys that are text",
        ) from None


def non_defaults(run: RunConfig) -> dict[str, Any]:
    """The settings that differ from their defaults."""
    return dict(_document(run, is_brief=True))


def _document(value: Any, *, is_brief: bool = False) -> Any:
    """Convert a value to its document. To fit a DHT record, it has no empty defaults, and no defaults of sources and
    phases, which can be many."""
    if isinstance(value, dict):
        return {key: _document(item, is_brief=is_brief) for key, item in value.items()}
    if isinstance(value, list):
        return [_document(item, is_brief=is_brief) for item in value]
    if not dataclasses.is_dataclass(value):
        return value
    document = {}
    is_brief = is_brief or isinstance(value, (SourceConfig, PhaseConfig))
    for one in dataclasses.fields(value):
        item = getattr(value, one.name)
        is_empty = not item and type(item) not in (int, float)
        if item != default_of(one) or not (is_empty or is_brief):
            document[one.name] = _document(item, is_brief=is_brief)
    return document


def load_run(path: str | Path) -> RunConfig:
    """Read the settings of a new run from a run file.

    Args:
        path: A YAML file.

    Returns:
        The checked settings.

    Raises:
        ConfigError: The file cannot be read, or a setting is wrong. The error names the file and the key.
    """
    document = load_yaml(Path(path))
    folder = Path(path).expanduser().absolute().parent
    if folder.name == RUN_FILES:
        document = in_home(document, folder.parent)
    return run_from_dict(document, origin=str(path))


def keys_beside_defaults(run: RunConfig, file: Path) -> list[str] | None:
    """The keys of `train` and `averaging` that the `file` of `run` states. The others get the defaults of a long run.
    None if the file is taken as written: it names a `format`, has adapters, or is short and names no method."""
    document = load_yaml(file)
    names_method = run.averaging.long_run or run.averaging.mode != "local"
    is_short = run.train.total_tokens <= FEWEST_LONG_RUN_TOKENS and not names_method
    if "format" in document or run.model.lora is not None or is_short:
        return None
    return sorted(f"{section}.{key}" for section in ("train", "averaging") for key in document.get(section) or ())


def run_from_json(text: bytes, *, run_id: str | None = None) -> RunConfig:
    """Read a stored run config, from disk or from the network.

    Args:
        text: The config's canonical JSON, in the format of any release.
        run_id: The id that the config must have, if it is known.

    Returns:
        The settings by today's rules, with the stored run's id.

    Raises:
        ConfigError: The text is too long, is not a run config, or does not match `run_id`. Or the model's source is a
            folder, which cannot be right: a run that was started from one names its config instead.
    """
    if len(text) > MAX_RUN_CONFIG_BYTES:
        raise ConfigError("a run config from the swarm is too long", why=f"{len(text)} > {MAX_RUN_CONFIG_BYTES} bytes")
    try:
        document = json.loads(text)
    except ValueError, RecursionError:
        raise ConfigError("a run config from the swarm is not JSON", do="join through another peer") from None
    origin = "the swarm's run config"
    run = _read(upgraded(document, origin=origin) if isinstance(document, dict) else document, origin=origin)
    run = stored_as(run, text)
    if run_id is not None and run.run_id != run_id:
        raise ConfigError(
            "the run config does not match its run_id",
            why=f"asked for {run_id}, its content hashes to {run.run_id}: it was tampered with",
            do="join through another peer",
        )
    if run.model.source is not None and is_path(run.model.source):
        raise ConfigError(
            "the run config from the swarm names a folder in model.source",
            why="it could point to any folder on this machine",
            do="join another run",
        )
    return run


def run_from_dict(document: Any, *, origin: str) -> RunConfig:
    """Read the settings of a new run. Unlike a stored run, it must name only installed plug-ins. Raises ConfigError."""
    run = _read(document, origin=origin)
    try:
        check_plugin_names(run)
    except ConfigError as error:
        raise type(error)(f"{origin}: {error.what}", why=error.why, do=error.do) from None
    return run


def plugin_names(run: RunConfig) -> dict[plugins.Kind, str]:
    return {"method": run.averaging.mode, "optimizer": run.train.optimizer, "codec": run.averaging.codec or "quantized"}


def check_plugin_names(run: RunConfig) -> None:
    """Raise ConfigError unless the run's method, optimizer and codec are installed, and its other settings suit them.
    A stored run is read without this check, so that a missing plug-in does not make it unreadable."""
    for kind, name in plugin_names(run).items():
        plugins.find(kind, name)
    mode = run.averaging.mode
    train = run.train
    is_method = isinstance(plugins.load("method", mode), AveragingMethod)
    need(is_method, f"the entry point of the method {mode} must be an AveragingMethod", "see docs/python.md")
    _check_method(run)
    if train.optimizer_spec.torch_class is None:
        need(not train.optimizer_options, f"train.optimizer {train.optimizer} has no optimizer_options")
    else:
        need(not train.embedding_epsilon, "train.embedding_epsilon needs train.optimizer adamw or muon")
        why = "they are train.learning_rate and train.weight_decay"
        has_own_keys = train.optimizer_options.keys() & {"lr", "weight_decay"}
        need(not has_own_keys, "train.optimizer_options cannot have lr or weight_decay", why)


def _check_method(run: RunConfig) -> None:
    mode = run.averaging.mode
    method = run.averaging.method
    need(run.averaging.bits == 32 or not method.is_exact, f"averaging.mode {mode} is exact: it needs bits 32")
    for section, key in (name.split(".") for name in method.unsupported_keys):
        part = getattr(run, section)
        need(getattr(part, key) == getattr(type(part)(), key), f"{section}.{key} requires mode local")
    bits = run.pipeline.activation_bits
    need(bits in method.wire_bits, f"averaging.mode {mode} is exact: it cannot have pipeline.activation_bits {bits}")


def _read(document: Any, *, origin: str) -> RunConfig:
    if isinstance(document, dict):  # first, because a newer format has keys that are unknown here
        format_of(document, origin=origin)
        document = {key: value for key, value in document.items() if key != "format"}  # it is no setting
    run: RunConfig = dataclass_from_dict(RunConfig, document, origin=origin, at="")
    return run


def _check_run(run: RunConfig) -> None:
    model = run.model
    data = run.data
    train = run.train
    averaging = run.averaging
    name_fits = re.fullmatch(r"[a-z0-9][a-z0-9-]{0,39}", run.name) is not None
    need(name_fits, "name must be 1-40 of a-z, 0-9 and -", f"got {short_repr(run.name)}")
    is_script = run.loop is not None
    need(is_script or model.config is not None or model.source is not None, "model needs config, source, or both")
    need(model.config is None or isinstance(model.config.get("model_type"), str), "model.config needs a model_type")
    try:
        need(has_text_keys(model.config), "every key in model.config must be text")
    except RecursionError:
        raise ConfigError("model.config is nested too deeply") from None
    need(is_script or (data is None) == bool(run.sources), "a run needs exactly one of data and sources")
    if data is not None:
        check_data(data)
    check_sources(run.sources)
    check_source_keys(run.named_sources())
    check_phases(run.phases, run.sources, total_tokens=train.total_tokens)
    check_post_training(run.phases, has_adapters=model.lora is not None, sequence_length=train.sequence_length)
    need(1 <= run.fragments <= MAX_FRAGMENTS, f"fragments must be 1 to {MAX_FRAGMENTS}")
    need(0 <= run.seed < 2**31, "seed must be 0 to 2**31 - 1")
    for key, choices in CHOICES.items():
        need(getattr(run, key) in choices, f"{key} must be {one_of(choices)}", f"got {short_repr(getattr(run, key))}")
    need((1 if is_script else 8) <= train.sequence_length <= 2**20, "train.sequence_length must be 8 to 2**20 tokens")
    need(1 <= train.batch_sequences <= 2**16, "train.batch_sequences must be 1 to 65536")
    need(0 < train.learning_rate <= 10, "train.learning_rate must be over 0 and at most 10")
    need(0 <= train.final_learning_rate <= 1, "train.final_learning_rate must be 0 to 1")
    need(train.warmup_tokens >= 0 and train.total_tokens > 0, "train.warmup_tokens or total_tokens is negative")
    need(all(0 <= beta < 1 for beta in train.betas), "train.betas must be 0 to below 1")
    plugins.check_choice("optimizer", train.optimizer, train.optimizer_options)
    check_averaging(averaging)
    whole = model.lora is None
    need(1 <= train.ramp_steps <= 10_000, "train.ramp_steps must be 1 to 10000")
    need(0 <= train.embedding_epsilon <= 100, "train.embedding_epsilon must be 0 to 100")
    need(0 < train.embedding_rate <= 100, "train.embedding_rate must be over 0 and at most 100")
    why = "a run with adapters takes no inner steps of its embeddings"
    need(not train.embeddings_differ or whole, "train.embedding_epsilon and embedding_rate do not apply here", why)
    need(train.weight_decay >= 0 and train.clip_norm >= 0, "train.weight_decay and clip_norm must not be negative")
    bits = run.pipeline.activation_bits
    need(bits in (4, 8, 32), "pipeline.activation_bits must be 4, 8 or 32", f"got {short_repr(bits)}")
    if averaging.mode in plugins.built_in("method"):
        _check_method(run)
    need(len(run.initial_digests) in (0, run.fragments), "initial_digests needs one digest per fragment")
    need(all(re.fullmatch(r"[0-9a-f]{64}", d) for d in run.initial_digests), "initial_digests must be SHA-256 in hex")
    need(not run.base_digests or model.lora is not None, "base_digests requires model.lora")
    need(len(run.base_digests) in (0, run.fragments), "base_digests needs one digest per fragment")
    need(all(re.fullmatch(r"[0-9a-f]{32}", d) for d in run.base_digests), "base_digests must be 32 hex digits each")
    need(re.fullmatch(r"([0-9a-f]{32})?", run.tokenizer_digest) is not None, "tokenizer_digest must be 32 hex digits")
    need(re.fullmatch(r"([0-9a-f]{16})?", run.nonce) is not None, "nonce must be 16 hex digits")
    if model.from_scratch:
        need(model.source is None and whole, "remove model.from_scratch to use model.source or model.lora")
    need(0 <= model.new_rows <= MAX_VOCABULARY, f"model.new_rows must be 0 to {MAX_VOCABULARY}")
    need(not averaging.long_run or (whole and not is_script), "averaging.long_run needs a model without adapters")
    need(0 <= train.plateau < 1, "train.plateau must be 0 to below 1")
    need(0 <= train.muon_momentum < 1, "train.muon_momentum must be 0 to below 1")
    need(0 < train.vector_rate <= 1, "train.vector_rate must be over 0 and at most 1")
    need(train.vector_rate == 1 or whole, "train.vector_rate needs a model without adapters")
    need(0 <= train.epochs <= 10**6, "train.epochs must be 0 to 1000000")
    need(re.fullmatch(r"([0-9a-f]{64})?", run.text_digest) is not None, "text_digest must be SHA-256 in hex")
    need(re.fullmatch(r"([0-9a-f]{64})?", run.extras_digest) is not None, "extras_digest must be SHA-256 in hex")
    need(0 <= run.extras_bytes <= MAX_EXTRAS_BYTES, f"extras_bytes must be 0 to {MAX_EXTRAS_BYTES}")
    text = _to_json(run)
    room = MAX_PACKED_BYTES - (0 if run.access is None else MAX_TICKET_BYTES)
    for size, limit in (len(text), MAX_RUN_CONFIG_BYTES), (len(pack_config(text)), room):
        need(size <= limit, "the run config is too long for a DHT record", f"{size} > {limit} bytes")
