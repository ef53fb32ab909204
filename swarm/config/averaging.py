"""The `averaging` section of a run config."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from swarm.config import plugins
from swarm.config.reader import need, short_repr
from swarm.errors import PluginError

WireBits = tuple[Literal[4, 8, 32], Literal[8, 32]]
MAX_SEATS = 48
"""With their reserve and some guests, this many seats fill the 64 places of a round"""


@dataclass(frozen=True)
class AveragingMethod:
    """What the other layers need to know of a training method. Its arithmetic is in averaging/methods/."""

    name: str
    implementation: str
    """Its subclass of `Method`, as `module:Class`"""
    has_inner_steps: bool = True
    """Whether peers train with their own optimizers and average their drift. Otherwise they average gradients"""
    is_exact: bool = False
    """Whether everything is computed and sent in fp32, and the average is the mean by tokens (I6)"""
    is_lockstep: bool = False
    """Whether each step waits for a round of every fragment, so peers also keep the fragments that they start with"""
    is_long: bool = False
    """Whether it reads far more text than the model can memorize, with a weight decay that suits the run's length"""
    staggers_rounds: bool = False
    """Whether fragments are so small that their rounds are staggered on a limiting uplink, even in a run with few
    rounds"""
    wire_bits: Mapping[int, WireBits] = field(default_factory=lambda: {4: (4, 8), 8: (8, 8), 32: (32, 32)})
    """The preferred bits of activations and of gradients, for each allowed value of `pipeline.activation_bits`"""
    unsupported_keys: tuple[str, ...] = ()
    """The keys of the run config that must have their defaults"""


@dataclass(frozen=True)
class PaceTraits:
    """What the other layers need to know of a pace (averaging/methods/pace.py)."""

    follows_peers: bool = False
    """Whether the run's length and `tokens_per_round` describe one peer, instead of all peers together"""
    sums_drifts: bool = False
    """Whether the average is the sum of the drifts divided by their parallelism, instead of their mean by tokens"""
    needs_fresh_gradients: bool = False
    """Whether a pipeline has only a few steps in flight, and cuts its microbatches to keep the stages busy"""


FIXED_PACE = PaceTraits()
ADAPTIVE_PACE = PaceTraits(follows_peers=True, sums_drifts=True, needs_fresh_gradients=True)
DILOCO = AveragingMethod("DiLoCo", "swarm.averaging.methods.diloco:DiLoCo")
"""`mode: local`, unless further keys select one of the next three"""
FINE_TUNE = AveragingMethod("fine-tune", "swarm.averaging.methods.fine_tune:FineTune")
LONG_RUN = AveragingMethod("long run", "swarm.averaging.methods.long_run:LongRun", is_long=True)
LOOKAHEAD = AveragingMethod(
    "long run with lookahead", "swarm.averaging.methods.lookahead:Lookahead", is_long=True, staggers_rounds=True
)
SYNC = AveragingMethod(
    "data parallelism",
    "swarm.averaging.methods.sync:Sync",
    has_inner_steps=False,
    is_exact=True,
    is_lockstep=True,
    wire_bits={8: (32, 32), 32: (32, 32)},
    unsupported_keys=(
        "averaging.first_round_tokens",
        "averaging.whiten",
        "averaging.adaptive",
        "averaging.seats",
        "averaging.min_round_s",
        "train.optimizer",
        "train.embedding_epsilon",
        "train.embedding_rate",
        "train.muon_momentum",
        "train.vector_rate",
    ),
)
ABSENT = AveragingMethod("a method that is not installed", "swarm.averaging.methods.base:Absent")
"""It lets a peer without the plug-in describe the run"""


@dataclass(frozen=True)
class AveragingConfig:
    """How the peers' work becomes one model: in rounds, one fragment at a time.

    Defaults of the outer step are chosen in averaging/methods/diloco.py; averaging/reduce/robust.py says how
    contributions are compared."""

    mode: str = "local"
    """`local`: each peer makes many inner steps between two rounds. `sync`: gradients are averaged at every step in
    fp32, exactly as in one process; for small local networks. Any other name is that of a
    [plug-in](python.md#plug-ins)"""
    tokens_per_round: int = 80_000
    """Tokens that the swarm trains between two rounds of a fragment; with `mode: sync`, in one step. The default suits
    long runs: 20 inner steps of 1,024 tokens at each of four peers. Short runs from random weights learn more with
    shorter rounds, so the demo has 32,000"""
    max_round_s: float = 60.0
    """Seconds after which a round opens even with fewer tokens. A peer that is alone on a CPU
    [estimates them from its tokens](settings.md#repeating-a-run)"""
    bits: int = 4
    """Bits per value that rounds send: 1, 2, 3, 4, 8 or 32. Norms, biases and embeddings have more"""
    outer_learning_rate: float | None = None
    """Learning rate of the outer step, which applies a round's average. Default: 1, or less if the momentum is over
    0.86. If it is too high, the loss behaves as with too much `outer_momentum`"""
    outer_momentum: float | None = None
    """Nesterov momentum of the outer step. Default: by the number of rounds in the run: none below 8, 0.8 for 35, 0.9
    from 70 on, and at most 0.7 with `muon`; a run from random weights begins with less. If it is too high, the loss
    swings with the rounds or lags from the start. If it is too low, the loss lags more the longer the rounds are"""
    first_round_tokens: int = 0
    """Tokens of the first round of a run from random weights; later rounds grow to `tokens_per_round`. Use it if the
    loss lags from the start: an untrained model moves too far between two averages. 0: all rounds have the same length,
    which suits trained weights"""
    ramp_tokens: int = 0
    """Swarm tokens over which rounds grow. Set it together with `first_round_tokens`"""
    warm_steps: int = 40
    """Inner steps after which a new peer's contributions have their full weight, since its optimizer starts without
    moments. Use more if the loss jumps when a peer joins. 0: at once"""
    momentum_restart: float = 0.5
    """The outer momentum starts again when more than this share of the swarm, by weight, joins or leaves at once. Use
    less if the loss jumps then. 1: never"""
    robust: bool = True
    """Compare contributions with each other, so that a few bad ones cannot spoil the average. `false`: a plain mean,
    for people who trust each other's computers"""
    error_feedback: float = 1.0
    """Share of a contribution's quantization error that is added to the next one. With 1 bit from random weights, 0.5
    learns more, since the error is soon out of date"""
    whiten: bool = False
    """Even out the singular values of each matrix in a contribution. With a lower `train.learning_rate` and a higher
    `outer_learning_rate`, long rounds then learn more"""
    last_bits: int = 4
    """The last round has at least this many bits, since no later one corrects its error. In a run of few rounds,
    1 saves bytes that are better spent on more rounds"""
    fine_embeddings: bool = True
    """Embeddings are sent with more bits than other matrices. With `bits: 1` that can be half of a small model's
    traffic, and `false` saves it for more rounds"""
    adaptive: bool = False
    """[Follow the peers that contribute](settings.md#what-friends-gain): `train` and `tokens_per_round` describe a run
    of one peer, and learning rates, whitening, rounds and the end of the run are scaled from there"""
    long_run: bool = False
    """Use the outer step of [long runs](settings.md#long-runs), whose momentum follows the peers that contribute. New
    long runs on all weights get `true`, together with defaults that suit it"""
    seats: int = 48
    """The most peers that train a fragment at a time, 2 to 48. [Further peers stand by](clubs.md#how-many-friends-help)
    and rotate. For `local` runs"""
    min_round_s: float = 10.0
    """Least time between two rounds of a fragment while peers stand by. Rounds then also take at most half of the time,
    so slow connections make them rarer"""
    lookahead: bool = False
    """In a long run, peers [train ahead of the global weights](how-it-works.md#long-run), and rounds have one bit by
    default. New long runs get `true`"""
    method_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a method that is a [plug-in](python.md#plug-ins)"""
    codec: str | None = None
    """The [plug-in](python.md#plug-ins) that encodes the values of rounds. Default: `quantized`, in blocks with
    `bits`"""
    codec_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of that plug-in"""

    @property
    def method(self) -> AveragingMethod:
        if self.mode == "local" and self.long_run:
            return LOOKAHEAD if self.lookahead else LONG_RUN
        if self.mode == "local" and self.adaptive:
            return FINE_TUNE
        try:
            found = plugins.load("method", self.mode)
        except PluginError:
            return ABSENT
        return found if isinstance(found, AveragingMethod) else ABSENT

    @property
    def has_default_codec(self) -> bool:
        return self.codec in (None, "quantized")

    @property
    def diloco_keys(self) -> list[str]:
        """The keys that only DiLoCo reads, if they differ from their defaults."""
        return [key for key in CHOSEN_IF_ADAPTIVE if getattr(self, key) != getattr(AveragingConfig, key)]

    @property
    def pace(self) -> PaceTraits:
        return ADAPTIVE_PACE if self.adaptive else FIXED_PACE


CHOSEN_IF_ADAPTIVE = ("outer_learning_rate", "outer_momentum", "whiten", "first_round_tokens")


def check_averaging(averaging: AveragingConfig) -> None:
    """Validate the `averaging` section. Raises ConfigError that names the key."""
    mode = averaging.mode
    bits = averaging.bits
    plugins.check_choice("method", mode, averaging.method_options)
    is_built_in = mode in plugins.built_in("method")
    need(not (is_built_in and averaging.method_options), f"averaging.mode {mode} has no method_options")
    if averaging.has_default_codec:
        need(not averaging.codec_options, "averaging.codec_options needs an averaging.codec that is a plug-in")
    else:
        plugins.check_choice("codec", str(averaging.codec), averaging.codec_options)
        need(bits != 32, "averaging.codec cannot be used with bits 32", "these rounds send their values as they are")
    need(mode == "local" or not averaging.long_run, "averaging.long_run requires mode local")
    need(bits in (1, 2, 3, 4, 8, 32), "averaging.bits must be 1, 2, 3, 4, 8 or 32", f"got {short_repr(bits)}")
    need(averaging.tokens_per_round > 0, "averaging.tokens_per_round must be positive")
    need(0.1 <= averaging.max_round_s <= 86_400, "averaging.max_round_s must be 0.1 to 86400")
    rate = averaging.outer_learning_rate
    momentum = averaging.outer_momentum
    need(rate is None or 0 < rate <= 10, "averaging.outer_learning_rate must be over 0 and at most 10")
    need(momentum is None or 0 <= momentum < 1, "averaging.outer_momentum must be 0 to below 1")
    first = averaging.first_round_tokens
    full = averaging.tokens_per_round
    need(first >= 0 and averaging.ramp_tokens >= 0, "averaging.first_round_tokens or ramp_tokens is negative")
    why = f"got {first} and {averaging.ramp_tokens}"
    need((first > 0) == (averaging.ramp_tokens > 0), "averaging.first_round_tokens and ramp_tokens go together", why)
    need(first <= full, "averaging.first_round_tokens must be at most tokens_per_round", f"got {first} > {full}")
    fixed = averaging.diloco_keys
    why = "an adaptive run chooses this itself; remove the key, or turn off averaging.adaptive"
    need(not (averaging.adaptive and fixed), f"averaging.{', '.join(fixed)} cannot be set with averaging.adaptive", why)
    why = "a long run chooses this itself; remove the key, or turn off averaging.long_run"
    need(not (averaging.long_run and fixed), f"averaging.{', '.join(fixed)} cannot be set with averaging.long_run", why)
    need(2 <= averaging.seats <= MAX_SEATS, f"averaging.seats must be 2 to {MAX_SEATS}", f"got {averaging.seats}")
    need(0 <= averaging.min_round_s <= 86_400, "averaging.min_round_s must be 0 to 86400")
    need(0 <= averaging.warm_steps <= 10_000, "averaging.warm_steps must be 0 to 10000")
    need(0 < averaging.momentum_restart <= 1, "averaging.momentum_restart must be over 0 and at most 1")
    need(1 <= averaging.last_bits <= 4, "averaging.last_bits must be 1, 2, 3 or 4", f"got {averaging.last_bits}")
    need(0 <= averaging.error_feedback <= 1, "averaging.error_feedback must be 0 to 1")
