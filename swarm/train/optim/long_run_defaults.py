"""Decides whether a new run on all weights is a long run, and gives it the defaults of its method."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path

from swarm.averaging.methods import method_of
from swarm.averaging.methods.base import NewRun
from swarm.config import SPOKEN_FORMATS, RunConfig, TrainConfig
from swarm.config.averaging import LOOKAHEAD
from swarm.config.formats import rules_of_format
from swarm.config.reader import load_yaml, need
from swarm.model.architecture import architecture
from swarm.model.skeleton import skeleton_from_config
from swarm.train.optim.step_size import default_step_rows

FEWEST_TOKENS = 1_000_000
"""A pretrained model is only fine-tuned unless the run has more tokens than this, and than the model has parameters"""


def with_long_run_defaults(run: RunConfig, given: Collection[str], *, is_pretrained: bool) -> RunConfig:
    """`run` with its method's defaults, which are those of a long run if it is one. The keys in `given` keep their
    values. Raises ConfigError."""
    if run.model.lora is not None or not rules_of_format(run.format).scales_long_runs:
        return _checked(run)
    config = architecture(run)
    parameters = sum(one.numel() for one in skeleton_from_config(config).model.parameters())
    new = NewRun(given, config.get_text_config().hidden_size, parameters, is_pretrained)
    is_long = not is_pretrained or run.train.total_tokens > max(FEWEST_TOKENS, parameters)
    if is_long and run.averaging.mode == "local" and not run.averaging.diloco_keys:
        run = new.fill(run, "averaging", long_run=True)
    if run.averaging.long_run and run.format >= LOOKAHEAD.first_format:
        run = new.fill(run, "averaging", lookahead=True)
    if run.averaging.method.is_long:
        run = new.fill(run, "train", batch_sequences=default_step_rows(run, new.width))
    return _checked(method_of(run).with_defaults(new))


def with_file_defaults(run: RunConfig, file: Path, number: int = SPOKEN_FORMATS[1]) -> RunConfig:
    """The same for a run of format `number` from a run file. A file that names its format is taken as written."""
    document = load_yaml(file)
    names_method = run.averaging.long_run or run.averaging.mode != "local"
    if "format" in document or (run.train.total_tokens <= FEWEST_TOKENS and not names_method):
        return _checked(run)
    given = [f"{section}.{key}" for section in ("train", "averaging") for key in document.get(section) or ()]
    numbered = replace(run, format=number)
    filled = with_long_run_defaults(numbered, given, is_pretrained=bool(document["model"].get("source")))
    return run if filled == numbered else filled


def describe_filled(as_written: RunConfig, filled: RunConfig) -> Iterator[str]:
    """Notes with the settings that `with_file_defaults` has filled in, and the way to prevent that."""
    yield "keys that the file leaves out have the defaults of a long run (docs/tuning.md)"
    for section in ("train", "averaging"):
        before = vars(getattr(as_written, section))
        after = vars(getattr(filled, section))
        if settings := [f"{key}={json.dumps(value)}" for key, value in after.items() if value != before[key]]:
            yield f"filled in under {section}: {', '.join(settings)}"
    yield f"for a new run with the file as written, add the line `format: {SPOKEN_FORMATS[1]}` to it"


def _checked(run: RunConfig) -> RunConfig:
    """The method and the optimizer are known only once the defaults are filled in."""
    need(run.averaging.long_run or not run.averaging.lookahead, "averaging.lookahead needs averaging.long_run")
    has_momentum = run.train.muon_momentum != TrainConfig.muon_momentum
    need(run.train.optimizer == "muon" or not has_momentum, "train.muon_momentum needs train.optimizer muon")
    return run
