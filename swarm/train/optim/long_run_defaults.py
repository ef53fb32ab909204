"""Decides whether a new run on all weights is a long run, and gives it the defaults of its method."""

import json
from collections.abc import Collection, Iterator
from pathlib import Path

from swarm.averaging.methods import method_of
from swarm.averaging.methods.base import NewRun
from swarm.config import RunConfig, TrainConfig, load_run
from swarm.config.migration import FORMAT
from swarm.config.reader import load_yaml, need
from swarm.config.run import FEWEST_LONG_RUN_TOKENS, keys_beside_defaults
from swarm.model.architecture import architecture
from swarm.model.skeleton import skeleton_from_config
from swarm.train.optim.step_size import default_step_rows


def with_long_run_defaults(run: RunConfig, given: Collection[str], *, is_pretrained: bool) -> RunConfig:
    """A copy of `run` with its method's defaults, which are those of a long run if it is one. The keys in `given` keep
    their values. Raises ConfigError."""
    if run.model.lora is not None:
        return _checked(run)
    config = architecture(run)
    parameters = sum(one.numel() for one in skeleton_from_config(config).model.parameters())
    new = NewRun(given, config.get_text_config().hidden_size, parameters, is_pretrained)
    is_long = not is_pretrained or run.train.total_tokens > max(FEWEST_LONG_RUN_TOKENS, parameters)
    if is_long and run.averaging.mode == "local" and not run.averaging.diloco_keys:
        run = new.fill(run, "averaging", long_run=True)
    if run.averaging.long_run:
        run = new.fill(run, "averaging", lookahead=True)
    if run.averaging.method.is_long:
        run = new.fill(run, "train", batch_sequences=default_step_rows(run, new.width))
    return _checked(method_of(run).with_defaults(new))


def with_file_defaults(run: RunConfig, file: Path) -> RunConfig:
    """A run from a run file, with the defaults of `with_long_run_defaults` unless the file is taken as written."""
    given = keys_beside_defaults(run, file)
    if given is None:
        return _checked(run)
    return with_long_run_defaults(run, given, is_pretrained=load_run(file).model.source is not None)


def lacks_rate(file: Path) -> bool:
    """Whether a run file names a pretrained model, and leaves its learning rate to the default."""
    return load_run(file).model.source is not None and "learning_rate" not in (load_yaml(file).get("train") or ())


def describe_filled(as_written: RunConfig, filled: RunConfig) -> Iterator[str]:
    """Notes with the settings that `with_file_defaults` has filled in, and the way to prevent that."""
    yield "keys that the file leaves out have the defaults of a long run (docs/settings.md)"
    for section in ("train", "averaging"):
        before = vars(getattr(as_written, section))
        after = vars(getattr(filled, section))
        if settings := [f"{key}={json.dumps(value)}" for key, value in after.items() if value != before[key]]:
            yield f"filled in under {section}: {', '.join(settings)}"
    yield f"for a new run with the file as written, add the line `format: {FORMAT}` to it"


def _checked(run: RunConfig) -> RunConfig:
    """The method and the optimizer are known only once the defaults are filled in."""
    need(run.averaging.long_run or not run.averaging.lookahead, "averaging.lookahead needs averaging.long_run")
    has_momentum = run.train.muon_momentum != TrainConfig.muon_momentum
    need(run.train.optimizer == "muon" or not has_momentum, "train.muon_momentum needs train.optimizer muon")
    return run
