"""Chooses the size and the length of a new model, and writes its config and its tokenizer into a folder.

The model is the largest one that fits this machine, and for which both the time and the text give enough tokens. From
there on, the run is one with `--from-scratch` and that folder.
"""

import bisect
import functools
import json
import math
from collections.abc import Callable, Iterable, Sized
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from swarm.config import ModelConfig, PeerConfig, RunConfig
from swarm.data.base.sample import utf8_size
from swarm.data.base.spread_sample import spread_sample
from swarm.data.sources.text_size import SAMPLE_CHARS
from swarm.data.text.tokenizer import load_tokenizer, tokenize_texts
from swarm.data.text.tokenizer_files import files_digest
from swarm.errors import ConfigError
from swarm.export.hf_folder import new_folder
from swarm.home.saved_run import DISPOSABLE_MARKER
from swarm.launch.chosen_text import with_tilde
from swarm.launch.from_adapter import MERGED_MODELS
from swarm.launch.new_model.earlier_plan import EarlierPlan
from swarm.launch.new_model.pace import TrainingSpeed, measure_pace
from swarm.launch.new_model.request import FINE_TUNE, check_enough_text
from swarm.launch.new_model.tokenizer_training import FEWEST_TOKENS, CorpusSample, sample_corpus, train_tokenizer
from swarm.launch.overrides import config_settings, given_settings, with_settings
from swarm.launch.pretraining_advice import USUAL_PASSES, USUAL_TOKENS_PER_PARAMETER
from swarm.launch.pretraining_config import with_config_values
from swarm.launch.settings import USUAL_SWARM, choose_fragments, rounded
from swarm.model.architecture import from_values
from swarm.train.checks.device_check import check_for_forecast
from swarm.train.optim.long_run_defaults import with_long_run_defaults
from swarm.train.optim.step_size import SMALL_TOKENS_PER_WIDTH
from swarm.units import format_count, format_ratio, format_time_left, parse_duration

TOKENS_PER_BLOCK_PARAMETER = 6
"""The fewest; the gaps between shapes make it about twice that on average. Embeddings do not count, since they are most
of a small model and need few tokens"""
SMALLEST_STEP_TOKENS = 1024
"""In a smaller step, a narrow model spends most of its time in Python"""
USUAL_TOKEN_BYTES = 3.5
"""For a first guess of the size, which the tokenizer depends on"""
WIDTHS = (32, 64, 96, 128, 160, 192, 256, 320, 384, 512, 640, 768, 1024, 1280, 1536, 2048, 2560, 3072, 4096, 5120)
LAYERS_AT_WIDTH_1 = 0.37
"""The depth grows with the square root of the width, to 10 layers at GPT-2's width of 768"""
MLP_RATIO = 3
TOKENS_PER_WIDTH = 32
"""A larger vocabulary would spend most of a small model's time in its LM head"""
SMALLEST_VOCABULARY = 2048
LARGEST_VOCABULARY = 65_536
SHORTEST_CONTEXT = 256
LONGEST_CONTEXT = 2048


@dataclass(frozen=True)
class Shape:
    """The size of a new model, which is a Llama. All other dimensions follow from the width."""

    width: int
    layers: int
    vocabulary: int

    @property
    def block_parameters(self) -> int:
        return self.layers * ((4 + 3 * MLP_RATIO) * self.width**2 + 2 * self.width)

    @property
    def parameters(self) -> int:
        return self.block_parameters + (2 * self.vocabulary + 1) * self.width

    @property
    def context(self) -> int:
        """A power of two of up to twice the width, at which attention is still a small part of the work."""
        return min(max(1 << self.width.bit_length(), SHORTEST_CONTEXT), LONGEST_CONTEXT)

    def config(self) -> dict[str, Any]:
        """The content of config.json."""
        head_width = math.gcd(self.width, 32 if self.width < 256 else 64)
        return {
            "model_type": "llama",
            "vocab_size": self.vocabulary,
            "hidden_size": self.width,
            "intermediate_size": MLP_RATIO * self.width,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.width // head_width,
            "max_position_embeddings": self.context,
            "rope_theta": 10_000.0,
            "tie_word_embeddings": False,
        }


def all_shapes(vocabulary: int | None = None) -> list[Shape]:
    """The shapes of new models, in ascending size. `vocabulary`: its size, if the user has chosen it or a tokenizer."""
    return [
        Shape(
            width,
            int(LAYERS_AT_WIDTH_1 * math.sqrt(width)),
            vocabulary or min(max(TOKENS_PER_WIDTH * width, SMALLEST_VOCABULARY), LARGEST_VOCABULARY),
        )
        for width in WIDTHS
    ]


def shape_of_size(parameters: int, vocabulary: int | None = None) -> Shape:
    """The nearest width, with the number of layers that comes closest to this size."""

    def distance(shape: Shape) -> float:
        return abs(math.log(shape.parameters / parameters))

    nearest = min(all_shapes(vocabulary), key=distance)
    return min((replace(nearest, layers=layers) for layers in range(2, 2 * nearest.layers)), key=distance)


def design_model(
    config: PeerConfig, home: Path, say: Callable[[str], object], run: RunConfig, *, earlier: EarlierPlan | None
) -> tuple[RunConfig, dict[str, Any]]:
    """Design a new model for `run`, which has its text, in a folder below `home`. Returns the run with it, and the
    settings that were chosen for it, by key. Raises SwarmError."""
    given = given_settings(config)
    sample = sample_corpus(run)
    check_enough_text(config, sample.corpus_bytes)
    has_tokenizer = "tokenizer" in given
    vocabulary = len(load_tokenizer(run)) if has_tokenizer else _chosen_vocabulary(given)
    planner = Planner(run, config, earlier)
    shape = planner.choose_shape(sample.corpus_bytes / USUAL_TOKEN_BYTES, vocabulary)
    files: dict[str, bytes] = {}
    if has_tokenizer:
        text_tokens = _count_tokens(sample, lambda texts: tokenize_texts(texts, load_tokenizer(run), starts=False))
    else:
        files, text_tokens = _train_and_count(sample, shape)
    if not planner.has_enough_text(shape, text_tokens):
        guessed = shape
        shape = planner.choose_shape(text_tokens, vocabulary)
        if shape.vocabulary != guessed.vocabulary:  # a smaller vocabulary only gives more tokens
            files, text_tokens = _train_and_count(sample, shape)
    if not has_tokenizer:
        say(f"a tokenizer of up to {shape.vocabulary:,} tokens is trained on the text")
    files["config.json"] = json.dumps(shape.config(), indent=2).encode()
    source = _write_folder(home, run.name, files)
    run = replace(run, model=ModelConfig(source=source), tokenizer=given.get("tokenizer", source))
    tokens = planner.choose_length(shape, text_tokens, say)
    return run, planner.settings_of(shape, tokens)


class Planner:
    def __init__(self, run: RunConfig, config: PeerConfig, earlier: EarlierPlan | None = None) -> None:
        self._run = run
        self._earlier = earlier
        self._config = config
        self._checked_device = functools.cache(lambda: check_for_forecast(config))
        self._given = given_settings(config)
        self._length: int | None = self._given.get("train.total_tokens")
        self._seconds = parse_duration(config.duration) if config.duration else 0.0
        self._passes = config.epochs or USUAL_PASSES
        self._pace = functools.cache(self._measure)

    def choose_shape(self, text_tokens: float, vocabulary: int | None) -> Shape:
        """Choose the size of the new model. Raises ConfigError if no model suits the duration or this machine."""
        if self._config.size:
            shape = shape_of_size(self._config.size, vocabulary)
            if self._seconds:
                self._required_pace(shape)
            return shape
        if self._earlier and (kept := _shape_of_plan(self._earlier, vocabulary)):
            return kept
        smallest, *larger = all_shapes(vocabulary)
        larger = [shape for shape in larger if self.has_enough_text(shape, text_tokens)]
        if count := bisect.bisect(larger, False, key=self._is_too_large):
            return larger[count - 1]
        needed_s = self._required_pace(smallest).seconds_for(_fewest_tokens(smallest))
        if 0 < self._seconds < needed_s:
            raise ConfigError(
                f"{self._config.duration} is too short for a new model on this machine",
                why=f"even the smallest needs {format_time_left(needed_s)}",
                do=f"allow more time, or fine-tune a model that knows the language already: {FINE_TUNE}",
            )
        return smallest

    def has_enough_text(self, shape: Shape, text_tokens: float) -> bool:
        return _fewest_tokens(shape) <= (self._length or self._passes * text_tokens)

    def choose_length(self, shape: Shape, text_tokens: float, say: Callable[[str], object]) -> int:
        """The run's tokens."""
        if self._length:
            return self._length
        most = self._passes * text_tokens
        if not self._seconds:
            return rounded(most if self._config.epochs else min(most, USUAL_TOKENS_PER_PARAMETER * shape.parameters))
        pace = self._required_pace(shape)
        possible = pace.tokens_in(self._seconds)
        tokens = math.ceil(float(f"{min(most, possible):.3g}"))
        machines = pace.machines * pace.copies
        company = "this machine" if machines == 1 else f"{machines} machines like this one"
        say(f"planned for {format_time_left(pace.seconds_for(tokens))} on {company}")
        if most < possible:
            say(
                f"the run ends early, after {format_ratio(self._passes)} passes over the text (--epochs). With more "
                f"text, {self._config.duration} would give a better model"
            )
        return tokens

    def settings_of(self, shape: Shape, tokens: int) -> dict[str, Any]:
        """The user's settings and those that follow from the shape, by key."""
        settings = {"train.sequence_length": shape.context, "train.total_tokens": tokens} | self._given
        if SMALL_TOKENS_PER_WIDTH * shape.width < SMALLEST_STEP_TOKENS:
            rows = SMALLEST_STEP_TOKENS // max(1, settings["train.sequence_length"])
            settings.setdefault("train.batch_sequences", max(1, rows))
        return settings

    def _is_too_large(self, shape: Shape) -> bool:
        pace = self._pace(shape)
        if pace is None or pace.machines > 1:
            return True
        return 0 < self._seconds < pace.seconds_for(_fewest_tokens(shape))

    def _required_pace(self, shape: Shape) -> TrainingSpeed:
        if (pace := self._pace(shape)) is None:
            raise ConfigError(
                f"a model of {format_count(shape.parameters)} parameters does not fit machines like this one",
                why="so the time that it needs cannot be measured here",
                do="choose a smaller --size, or allow more memory. If friends have larger machines, give only --size",
            )
        return pace

    def _measure(self, shape: Shape) -> TrainingSpeed | None:
        upload = self._config.expected_upload or USUAL_SWARM.upload_bytes_per_s
        device, _, config = self._checked_device()
        return measure_pace(functools.partial(self._run_of, shape), _fewest_tokens(shape), config, device, upload)

    def _run_of(self, shape: Shape, tokens: int) -> RunConfig:
        """A run with the steps and the rounds that this shape would get."""
        values = with_config_values(shape.config(), config_settings(self._given))
        run = replace(
            self._run,
            model=ModelConfig(config=values, from_scratch=True),
            fragments=choose_fragments(from_values(values).num_hidden_layers, shape.parameters),
        )
        settings = self.settings_of(shape, tokens)
        return with_long_run_defaults(with_settings(run, settings), list(settings), is_pretrained=False)


def _shape_of_plan(plan: EarlierPlan, vocabulary: int | None) -> Shape | None:
    """The shape from which a plan's model was made. Its command may have changed some of the dimensions."""
    planned = plan.run.model.config or {}
    keys = {"hidden_size", "intermediate_size", "num_hidden_layers"} - plan.model_settings.keys()
    shapes = (one for one in all_shapes(vocabulary) if all(one.config()[key] == planned.get(key) for key in keys))
    return next(shapes, None)


def _fewest_tokens(shape: Shape) -> int:
    return TOKENS_PER_BLOCK_PARAMETER * shape.block_parameters


def _chosen_vocabulary(given: dict[str, Any]) -> int | None:
    size = config_settings(given).get("vocab_size")
    if size is not None and not (isinstance(size, int) and FEWEST_TOKENS <= size <= 2**20):
        raise ConfigError(f"model.config.vocab_size must be {FEWEST_TOKENS} to {2**20}", why=f"got {size!r}")
    return size


def _train_and_count(sample: CorpusSample, shape: Shape) -> tuple[dict[str, bytes], float]:
    """The files of a new tokenizer, and the number of tokens that it makes of the corpus."""
    files = train_tokenizer(sample.excerpts, shape.vocabulary)
    tokenizer = Tokenizer.from_buffer(files["tokenizer.json"])
    return files, _count_tokens(sample, tokenizer.encode_batch)


def _count_tokens(sample: CorpusSample, encode: Callable[[list[str]], Iterable[Sized]]) -> float:
    excerpts = spread_sample(sample.excerpts, SAMPLE_CHARS, size=len)
    tokens = sum(map(len, encode(excerpts)))
    return sample.corpus_bytes * tokens / max(1, sum(map(utf8_size, excerpts)))


def _write_folder(home: Path, name: str, files: dict[str, bytes]) -> str:
    folder = home.expanduser().absolute() / MERGED_MODELS / f"new-{files_digest(files)[:12]}" / name
    with new_folder(folder) as fresh:
        (fresh / DISPOSABLE_MARKER).touch()
        for file, content in files.items():
            (fresh / file).write_bytes(content)
    return with_tilde(str(folder))
