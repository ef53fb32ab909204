"""What the peer that starts a run finds out about its model, and writes into the run config.

These details change which tensors are trained or handed on, so all peers must agree on them. A config without them
keeps its meaning: stored runs and runs of older formats train what they always did.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import torch

from swarm.config import SPOKEN_FORMATS, LoraConfig, PeerConfig, RunConfig, canonical_json, run_from_json
from swarm.config.formats import rules_of_format
from swarm.config.reader import load_yaml
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.row_source import check_hub_sources
from swarm.data.text.cell_values import Note
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.host.program import can_ask
from swarm.host.store.run_store import RunStore
from swarm.model.adapters.experts import fused_names
from swarm.model.architecture import architecture, from_values, match_folder, read_config
from swarm.model.fragments import embedding_rows, find_blocks
from swarm.model.lora import target_names
from swarm.model.model_builder import CausalModel, embed_local_config
from swarm.model.skeleton import skeleton_from_config
from swarm.model.structure import structure_of
from swarm.model.support.extras import extras_digest, pack_extras
from swarm.model.support.trial import check_structure, check_wrapper, unused_targets
from swarm.train.holding import model_growth
from swarm.train.holding.run_warnings import export_limits, prompt_format_warnings, schedule_warnings
from swarm.train.holding.trained_tokens import with_trained_tokens
from swarm.train.optim.long_run_defaults import describe_filled, with_file_defaults

DETAILS_FORMAT = 3
REFUSED_BY_PEFT = dict.fromkeys(("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h"), "out_proj")
"""family -> a layer whose adapter PEFT would not load, since fused kernels bypass it"""


def run_to_start(
    run: RunConfig,
    file: Path | None,
    home: Path,
    *,
    folder: str | None,
    files: LocalFiles,
    emit: Callable[[Check | Warning], object],
) -> RunConfig:
    """The run that a peer with this home folder starts from the settings `run`, which are those of the run `file`.

    It has the details of its model and the defaults of a long run, unless the home folder has that run without them,
    or the file names a format whose peers would not understand them.
    The other arguments and the errors are those of `with_model_details`."""
    if _is_stored(run, home):
        return run
    notes: list[str] = []
    detailed = with_model_details(
        run, folder=folder, files=files, say=notes.append, may_grow=model_growth.may_grow(run, file, home)
    )
    detailed = _with_compatible_cuts(detailed, run.fragments, file, home, notes.append)
    if run.format < DETAILS_FORMAT and file is not None and "format" in load_yaml(file):
        if lacking := _differences(run, detailed):
            emit(Warning(f"a run of format {run.format} {lacking}. To avoid that, remove `format` from the run file"))
        return run
    if file is not None and not _is_stored(detailed, home):
        as_written = detailed
        detailed = _with_stored_defaults(as_written, file, home)
        if detailed != as_written:
            notes.extend(describe_filled(as_written, detailed))
    for note in notes:
        emit(Check("model", note, 0.0))
    if not _is_stored(detailed, home):
        if len(detailed.phases) > 1 and can_ask():  # others get the warning of Mixture.start
            check_hub_sources(detailed, files)
        for warning in (*schedule_warnings(detailed), *prompt_format_warnings(detailed, folder)):
            emit(Warning(warning))
        for event in export_limits(detailed):
            emit(event)
    return detailed


def previewed_run(
    run: RunConfig,
    config: PeerConfig,
    file: Path | None,
    *,
    files: LocalFiles,
    emit: Callable[[Check | Warning], object],
) -> RunConfig:
    """`run_to_start` for a run as its file has it, whose model may be a folder."""
    embedded = embed_local_config(run)
    folder = config.base if config.base and Path(config.base).expanduser().is_dir() else None
    folder = folder or (run.model.source if embedded.model.source is None else None)
    return run_to_start(embedded, file, Path(config.home).expanduser(), folder=folder, files=files, emit=emit)


def with_model_details(
    run: RunConfig, *, folder: str | None, files: LocalFiles, say: Note, may_grow: bool = True
) -> RunConfig:
    """A new run with the details of its model, after a trial step.

    `folder`: where its weights are, unless they are on the hub or random. `say` gets what the user should know. Raises
    ConfigError for a model that cannot be trained as the run says, and NetworkError."""
    if folder is not None:
        match_folder(folder, architecture(run))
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
        run = with_trained_tokens(_with_lora(run, lora), folder, files, say, may_grow=may_grow)
    return run if folder is None or run.model.source is not None else _with_folder_details(run, folder)


def planned_run(run: RunConfig, file: Path, say: Note) -> RunConfig:
    """The run of this file with the details that follow from its config alone. Raises ConfigError."""
    run = model_growth.without_towers(run, file, None)
    detailed = _with_structure(run, skeleton_from_config(architecture(run)).model, say)
    return _with_compatible_cuts(detailed, run.fragments, file, None, say)


def _with_structure(run: RunConfig, model: CausalModel, say: Note) -> RunConfig:
    if run.model.lora is not None:
        run = _with_lora(run, _with_expert_rank(run.model.lora, model, say))
    if not check_structure(run).has_stages and run.fragments > 1:
        say(f"a {model.config.model_type} model cannot be cut into stages, so each peer must hold all of it")
        run = replace(run, fragments=1)
    return run


def _with_compatible_cuts(run: RunConfig, fragments: int, file: Path | None, home: Path | None, say: Note) -> RunConfig:
    """Releases before 0.9 had another trial, and their stages apply a multiplier of the embeddings again. So a run that
    they have started keeps its `fragments`, or its single one, and a new run that they can join is not cut."""
    structure = structure_of(architecture(run))
    names_format = file is None or "format" in load_yaml(file)
    is_newer = names_format and rules_of_format(run.format).cuts_scaled_inputs
    if fragments == 1 or is_newer or (structure.has_stages and not structure.scales_inputs):
        return run
    for earlier in (replace(run, fragments=fragments), replace(run, fragments=1)):
        if home is not None and _is_stored_by_earlier_release(earlier, file, home):
            return earlier
    if names_format and run.fragments > 1:
        say(f"this model cannot be cut into stages in format {run.format}, so each peer must hold all of it")
        return replace(run, fragments=1)
    return run


def _is_stored_by_earlier_release(run: RunConfig, file: Path | None, home: Path) -> bool:
    forms = [run] if file is None else [run, _with_stored_defaults(run, file, home)]
    stored = (one for form in forms for one in _stored_with_settings(form, home))
    return any(not rules_of_format(one.format).cuts_scaled_inputs for one in stored)


def _with_stored_defaults(run: RunConfig, file: Path, home: Path) -> RunConfig:
    """The defaults of the release that has started this file in `home`, or else the newest ones."""
    for number in range(run.format, SPOKEN_FORMATS[1]):
        if _is_stored(earlier := with_file_defaults(run, file, number), home):
            return earlier
    return with_file_defaults(run, file)


def _is_stored(run: RunConfig, home: Path) -> bool:
    return any(_stored_with_settings(run, home))


def _stored_with_settings(run: RunConfig, home: Path) -> Iterator[RunConfig]:
    def settings(one: RunConfig) -> bytes:
        return canonical_json(
            replace(
                one,
                initial_digests=[],
                base_digests=[],
                tokenizer_digest="",
                text_digest="",
                nonce="",
                access=None,
                format=SPOKEN_FORMATS[1],
                tokenizer=one.tokenizer.removeprefix("./"),
            )
        )

    for store in RunStore.all_in(home, f"{run.name}-*"):
        with contextlib.suppress(OSError, ConfigError):
            if settings(stored := run_from_json(store.config.path.read_bytes())) == settings(run):
                yield stored


def _differences(run: RunConfig, detailed: RunConfig) -> str:
    """What goes wrong in a run without the details."""
    before, after = run.model.lora or LoraConfig(), detailed.model.lora or LoraConfig()
    return ", and ".join(
        text
        for text, applies in (
            ("trains no adapters of the experts", before.expert_rank != after.expert_rank),
            ("cannot learn the untrained tokens that it uses", before.tokens != after.tokens),
            ("has adapters that PEFT does not load", before.targets != after.targets),
            ("loses the buffers, towers or processor files of its model", bool(detailed.extras_digest)),
            ("is wrong at peers that hold a part of this model", run.fragments != detailed.fragments),
        )
        if applies
    )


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
