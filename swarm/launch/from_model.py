"""Finds the run file for a command with `--model` and `--data` in the home folder, or writes a new one."""

import dataclasses
import functools
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from swarm.config import AccessConfig, PeerConfig, RunConfig, load_run
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.hub_commits import current_commits, with_commits
from swarm.errors import ConfigError
from swarm.events import Check, Warning
from swarm.home.home import Home
from swarm.host.system import shell_word
from swarm.launch.chosen_text import ChosenText, choose_data, with_tilde
from swarm.launch.commented_yaml import commented_yaml
from swarm.launch.from_adapter import adapter_digest, merged_model_folder
from swarm.launch.label_column import with_label_column
from swarm.launch.new_model.earlier_plan import earlier_plan
from swarm.launch.new_model.request import is_new_model
from swarm.launch.overrides import given_settings
from swarm.launch.run_files import (
    RunFile,
    RunOptions,
    add_run_file,
    file_for,
    list_run_files,
    options_of,
)
from swarm.units import format_bytes, format_count, format_ratio
lazy from swarm.data.sources.text_size import TextSize
lazy from swarm.launch.new_model.design import design_model
lazy from swarm.launch.pretraining_advice import describe_model, plan_warnings, repetition_warnings
lazy from swarm.launch.recipe import recipe_run
lazy from swarm.launch.recipe_notes import recipe_notes
lazy from swarm.launch.settings import (
    USUAL_SWARM,
    choose_settings,
    with_exact_base,
    with_fitting_base,
    with_rows_for_stages,
    with_small_fragments,
)
lazy from swarm.launch.shared_model import shared_model_folder
lazy from swarm.launch.source_samples import source_sizes

TEXT_SIZE_TOLERANCE = 0.1
"""Relative change in the size of the text up to which the length of its run still suits it."""


def write_run_file(config: PeerConfig, home: Home, emit: Callable[[Check | Warning], object]) -> PeerConfig:
    """Find the run file of this command, or choose settings and write one. Returns the config of a peer that starts
    from that file. Raises ConfigError for a model, text or run file that cannot be used."""
    text = choose_data(config)
    emit(Check("data" if text.hub else "files", text.summary, 0.0))  # at once: what follows takes seconds
    began = time.monotonic()
    file, warnings = find_run_file(config, home.path, text)
    if file is None or (config.new_data and file.has_other_text(text)):
        edited = file if file is not None and file.is_edited else None
        if edited is not None:
            run = load_run(edited.path)
            tokens = 0
            remark = "with your edits"
            run = with_commits(run, current_commits(run, renew=True)) if text.hub else run
        else:
            run, size = run_from_model(config, lambda text: emit(Check("model", text, 0.0)))
            tokens = size.tokens
            if run.model.source is None:
                emit(Check("model", describe_model(run), 0.0))
                warnings += plan_warnings(run, config, dict.fromkeys(run.named_sources(), tokens))
            remark = f"{format_ratio(run.train.total_tokens / max(1, tokens))} times your text"
            if config.recipe:
                remark = f"of the recipe {config.recipe}"
                _describe_recipe(run, emit)
        if config.new_data:  # without a nonce of its own, the file would resume an earlier run with the same settings
            run = dataclasses.replace(run, nonce=secrets.token_hex(8))
        file = add_run_file(
            home.path,
            text.name,
            lambda path: commented_yaml(run, file=with_tilde(str(path)), text_tokens=tokens),
            options_of(config, text),
            text,
            is_edited=edited is not None,
        )
    else:
        run = load_run(file.path)
        remark = "with your edits" if file.is_edited else "from an earlier start"
    said = f"{file}: {format_count(run.train.total_tokens)} tokens, {remark}"
    emit(Check("run file", said, round(time.monotonic() - began, 1)))
    for warning in warnings:
        emit(Warning(warning))
    return dataclasses.replace(config.without_model(), run=str(file.path), data=None)


def _describe_recipe(run: RunConfig, emit: Callable[[Check | Warning], object]) -> None:
    sizes = source_sizes(run, LocalFiles())
    for note in recipe_notes(run, LocalFiles()):
        emit(note)
    for warning in repetition_warnings(run, {name: size.tokens for name, size in sizes.items()}):
        emit(Warning(warning))


def find_run_file(config: PeerConfig, home: Path, text: ChosenText) -> tuple[RunFile | None, list[str]]:
    """The file that this command has written before, if there is one, and warnings about it. Raises ConfigError where
    the file contradicts the command, or where a new file would replace one that the user has edited."""
    options = options_of(config, text)
    files = list_run_files(home, text.name)
    file = file_for(files, options, home)
    if file is None:
        _refuse_to_pass_over_edits(files, options)
        return None, [_unused(file) for file in files if file.inputs is None or file.is_edited]
    check_sharing_options(config, load_run(file.path), str(file))
    edited = [other for other in files if other.is_edited and _is_for(other, options)]
    edited = [other for other in edited if other.inputs and other.inputs.options != options]  # not those it replaces
    warnings = [_unused(other) for other in files if other != file and (other.inputs is None or other in edited)]
    if not config.new_data and (change := _text_change(file, text)):
        warnings.append(
            f"the length of this run was chosen for other text ({change}). To start again on the present text, add "
            "--new-data"
        )
    return file, warnings


def check_sharing_options(config: PeerConfig, run: RunConfig, file: str) -> None:
    """Raise ConfigError where the run file lacks what `--private`, `--share-text` or `--all-files` asks for. The file
    is not overridden, because a later start from it without the option would be another run."""
    is_filtered = any(source.files and not source.all_files for source in run.named_sources().values())
    for flag, is_missing, lines in (
        ("--private", config.private and not run.is_private, "`access: {join: invite}`"),
        ("--share-text", config.share_text and not run.share_text, "`share_text: true`"),
        ("--all-files", config.all_files and is_filtered, "`all_files: true` beside `files`"),
    ):
        if is_missing:
            is_ready_made = config.model is None and not Path(config.run or "").is_file()
            do = f"copy the file, set {lines} in it, and start it with --run" if is_ready_made else f"set {lines} there"
            raise ConfigError(
                f"{flag} conflicts with the run file {file}",
                why="a run file has its own setting for that",
                do=f"{do}, or leave out {flag}",
            )


def run_from_model(
    config: PeerConfig, say: Callable[[str], object] = lambda text: None, *, scratch: Path | None = None
) -> tuple[RunConfig, TextSize]:
    """Return the new run that `config` describes, and the size of its text. `scratch`: where to write a new model
    instead of the home folder. Raises ConfigError."""
    text = choose_data(config)
    upload = config.expected_upload or USUAL_SWARM.upload_bytes_per_s
    design = None
    if earlier := earlier_plan(config, text):
        say(str(earlier))
        config = earlier.with_length(config)
    if is_new_model(config.model):
        config = dataclasses.replace(config, from_scratch=True, share_model=False)  # peers send it in any case
        design = functools.partial(design_model, config, scratch or Path(config.home), say, earlier=earlier)
    config = with_label_column(config, text, say)
    if config.from_scratch and adapter_digest(Path(str(config.model)).expanduser()):
        raise ConfigError("--from-scratch needs a model", why=f"{config.model} is an adapter", do="name its base model")
    merged = None if config.from_scratch else merged_model_folder(str(config.model), Path(config.home), say)
    model = merged or options_of(config, text).model
    if config.share_model and not config.check:  # a preview does not need the weights
        revision = given_settings(config).get("model.revision")
        model = shared_model_folder(model, revision, Path(config.home), say, with_weights=not config.from_scratch)
    if config.recipe:  # its length does not depend on its text
        return _for_peers(recipe_run(config, text, model, upload), config), TextSize(0, 0, 0)
    run, size = choose_settings(
        text,
        model,
        lora=config.lora,
        chat=config.chat,
        expected=dataclasses.replace(USUAL_SWARM, upload_bytes_per_s=upload),
        learning_rate=config.learning_rate,
        epochs=config.epochs,
        text_field=config.text_field,
        prompt_field=config.prompt_field,
        memory_bytes=config.max_memory,
        reward=config.reward,
        given=given_settings(config),
        eval_data=config.eval_data,
        columns=dict(named.split("=", 1) for named in config.column),
        system_prompt=config.system_prompt or "",
        from_scratch=config.from_scratch,
        design=design,
    )
    if not any(key in ("model.lora", "model.lora.base") for key in given_settings(config)):
        run = with_fitting_base(run, config, say)
        run = with_exact_base(run, config) if merged else run
    if not given_settings(config).keys() & {"train.sequence_length", "train.batch_sequences"}:
        run = with_rows_for_stages(run, config, say)
    return _for_peers(run, config), size


def _for_peers(run: RunConfig, config: PeerConfig) -> RunConfig:
    # Options that count fragments would otherwise select fewer layers than the user expects.
    if not ("fragments" in given_settings(config) or config.fragment_span or config.max_fragments):
        run = with_small_fragments(run)
    if "train.learning_rate" not in given_settings(config):
        run = run.with_default_rate()
    access = AccessConfig(join="invite" if config.private else "open")  # an open run needs an owner, too
    return dataclasses.replace(run, access=access, share_text=config.share_text)


def _is_for(file: RunFile, options: RunOptions) -> bool:
    """Whether the file was written for the same model and text."""
    written_for = file.inputs and (file.inputs.options.model, file.inputs.options.data)
    return written_for == (options.model, options.data)


def _refuse_to_pass_over_edits(files: list[RunFile], options: RunOptions) -> None:
    for file in files:
        if file.inputs is not None and file.is_edited and _is_for(file, options):
            flags = ", ".join(options.differences(file.inputs.options))
            raise ConfigError(
                f"you have edited {file}, and this command would not use it",
                why=f"it was written for a command that differs in {flags}",
                do=f"make the change in that file, and start it with --new-swarm --run {shell_word(file)}. To have "
                "all settings chosen again, move the file out of its folder",
            )


def _unused(file: RunFile) -> str:
    return f"{file} is not used by this command. To use that file: --new-swarm --run {shell_word(file)}"


def _text_change(file: RunFile, text: ChosenText) -> str:
    """How the text differs from the one that the file was written for; empty if the file still suits it."""
    if file.inputs is None:
        newer = sum(path.stat().st_mtime > file.path.stat().st_mtime for path in text.paths)
        return f"{newer:,} of {len(text.paths):,} files were modified since" if newer else ""
    before = file.inputs.text_bytes
    is_alike = abs(text.num_bytes - before) <= TEXT_SIZE_TOLERANCE * before
    return "" if is_alike else f"{format_bytes(before)}, now {format_bytes(text.num_bytes)}"
