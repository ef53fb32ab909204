"""What the peer that starts a run finds out about its model, and writes into the run config.

These details change which tensors are trained or handed on, so all peers must agree on them.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import torch

from swarm.config import LoraConfig, PeerConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.split_check import check_split
from swarm.data.stream.row_source import check_hub_sources
from swarm.data.text.cell_values import Note
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.launch.run_warnings import export_limits, prompt_format_warnings, schedule_warnings
from swarm.launch.trained_tokens import with_trained_tokens
from swarm.model.adapters.experts import fused_names
from swarm.model.adapters.peft_folder import find_adapter
from swarm.model.architecture import architecture, from_values, is_folder, match_folder, read_config
from swarm.model.fragments import embedding_rows, find_blocks
from swarm.model.lora import target_names
from swarm.model.model_builder import CausalModel, embed_local_config
from swarm.model.skeleton import skeleton_from_config
from swarm.model.support.extras import extras_digest, pack_extras
from swarm.model.support.trial import check_structure, check_wrapper, unused_targets
from swarm.model.weights.folder_check import check_folder
from swarm.train.optim.long_run_defaults import describe_filled, lacks_rate, with_file_defaults

REFUSED_BY_PEFT = dict.fromkeys(("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h"), "out_proj")
"""For each family, a layer whose adapter PEFT would not load, since fused kernels bypass it"""


def run_to_start(
    run: RunConfig,
    file: Path | None,
    *,
    folder: str | None,
    files: LocalFiles,
    emit: Callable[[Check | Warning], object],
) -> RunConfig:
    """A new run from the settings `run` of the run `file`, with the details of its model and the defaults of a long
    run. The other arguments and the errors are those of `with_model_details`."""
    notes: list[str] = []
    as_written = with_model_details(run, folder=folder, files=files, say=notes.append)
    run = as_written if file is None else with_file_defaults(as_written, file)
    if run != as_written:
        notes.extend(describe_filled(as_written, run))
    if file is not None and lacks_rate(file):
        run = run.with_default_rate()
    for note in notes:
        emit(Check("model", note, 0.0))
    check_split(run, files)
    if len(run.phases) > 1:  # a later phase should not fail after days
        check_hub_sources(run, files)
    for warning in (*schedule_warnings(run), *prompt_format_warnings(run, folder)):
        emit(Warning(warning))
    for event in export_limits(run):
        emit(event)
    return run


def previewed_run(
    run: RunConfig,
    config: PeerConfig,
    file: Path | None,
    *,
    files: LocalFiles,
    emit: Callable[[Check | Warning], object],
) -> RunConfig:
    """Apply `run_to_start` to a run as its file has it, whose model may be a folder."""
    return run_to_start(embed_local_config(run), file, folder=previewed_folder(run, config), files=files, emit=emit)


def previewed_folder(run: RunConfig, config: PeerConfig) -> str | None:
    """The folder with the weights of such a run; None if they are on the hub or random."""
    if config.base and Path(config.base).expanduser().is_dir():
        return config.base
    return run.model.source if run.model.source is not None and is_folder(run.model.source) else None


def with_model_details(run: RunConfig, *, folder: str | None, files: LocalFiles, say: Note) -> RunConfig:
    """A new run with the details of its model, after a trial step.

    `folder`: where its weights are, unless they are on the hub or random. `say` gets what the user should know. Raises
    ConfigError for a model that cannot be trained as the run says, and NetworkError."""
    if folder is not None:
        match_folder(folder, architecture(run))
        _check_weights(folder)
    model = skeleton_from_config(architecture(run)).model
    if run.model.new_rows:
        say(f"the embedding and the head grow by {run.model.new_rows:,} rows, to {embedding_rows(model):,}")
    run = _with_structure(run, model, say)
    check_wrapper(run)
    if (lora := run.model.lora) is not None:
        names = target_names(model, lora)
        left_out = names & {*unused_targets(run), REFUSED_BY_PEFT.get(model.config.model_type)}
        if left_out and not lora.targets:
            lora = replace(lora, targets=sorted(names - left_out))
        elif named := sorted(left_out & set(lora.targets)):
            say(f"PEFT ignores or refuses adapters on {', '.join(named)} of this model: export it merged")
        run = with_trained_tokens(_with_lora(run, lora), folder, files, say)
    return run if folder is None or run.model.source is not None else _with_folder_details(run, folder)


def _check_weights(folder: str) -> None:
    check_folder(Path(folder).expanduser())
    if find_adapter(folder) is not None:
        raise ConfigError(
            f"{folder} has an adapter beside its model",
            why="a run file would train the model without it",
            do=f"run `swarm start {folder} DATA`, which merges the two, or move the adapter out of the folder",
        )


def planned_run(run: RunConfig, file: Path, say: Note) -> RunConfig:
    """The run of this file with the details and the defaults that follow from its config alone. Raises ConfigError."""
    return with_file_defaults(_with_structure(run, skeleton_from_config(architecture(run)).model, say), file)


def _with_structure(run: RunConfig, model: CausalModel, say: Note) -> RunConfig:
    if run.model.lora is not None:
        run = _with_lora(run, _with_expert_rank(run.model.lora, model, say))
    if not check_structure(run).has_stages and run.fragments > 1:
        say(f"a {model.config.model_type} model cannot be cut into stages, so each peer must hold all of it")
        run = replace(run, fragments=1)
    return run


def _with_lora(run: RunConfig, lora: LoraConfig) -> RunConfig:
    return replace(run, model=replace(run.model, lora=lora))


def _with_expert_rank(lora: LoraConfig, model: CausalModel, say: Note) -> LoraConfig:
    blocks = model.get_submodule(find_blocks(model)[0])
    if not any(fused_names(module) for module in blocks.modules()):
        if any(
            "expert" in type(module).__name__.lower() and tensor.ndim == 3
            for module in blocks.modules()
            for tensor in module.parameters(recurse=False)
        ):
            say(f"the experts of a {model.config.model_type} model get no adapters, only its other layers do")
        return lora
    if lora.expert_rank is not None:
        return lora
    per_token = getattr(model.config.get_text_config(), "num_experts_per_tok", None)
    return replace(lora, expert_rank=max(1, lora.rank // (per_token if isinstance(per_token, int) else 1)))


def _with_folder_details(run: RunConfig, folder: str) -> RunConfig:
    """Peers that join never see the folder, so the config names its dtype and its extras."""
    assert run.model.config is not None
    dtype = from_values(read_config(Path(folder).expanduser())).dtype
    if dtype in (torch.bfloat16, torch.float16):
        config = {**run.model.config, "dtype": str(dtype).removeprefix("torch.")}
        run = replace(run, model=replace(run.model, config=config))
    extras = pack_extras(run, folder)
    return replace(run, extras_digest=extras_digest(extras), extras_bytes=len(extras))
