"""`swarm peer --new-swarm --check`: previews a run's data, objective and resource needs on this machine. Nothing is
started, and nothing is written outside the Hugging Face cache."""

import contextlib
import gc
import tempfile
import textwrap
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from swarm.averaging.state.outer_step import num_buffers
from swarm.averaging.traffic import DAY_S, daily_round_bytes
from swarm.config import PeerConfig, RunConfig, load_run
from swarm.config.consent import NeedsConsent
from swarm.data.base.batch import Batch
from swarm.data.files.listing import listing_once
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.rewards.rollouts import Rollout, RolloutSampler, has_signal
from swarm.data.sources.found_format import with_found_formats
from swarm.data.sources.hub_commits import describe_hub_source
from swarm.data.sources.left_out import MAX_SHOWN
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.data.sources.text_size import TextSize
from swarm.data.stream.prefetcher import reason
from swarm.data.stream.readable_samples import format_files, format_samples
from swarm.data.text.general_text import is_pretrained
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.errors import NetworkError, SwarmError
from swarm.events import Bus, Check, Warning
from swarm.host.hardware.device import release_cached_memory
from swarm.host.presets import run_file
from swarm.host.program import runnable
from swarm.launch.base_rounding import is_rounded, with_needed_correction, with_training_kept
from swarm.launch.chosen_text import choose_data
from swarm.launch.from_model import find_run_file, run_from_model
from swarm.launch.handover_forecast import describe_handover
from swarm.launch.model_details import previewed_folder, previewed_run
from swarm.launch.model_growth import with_grown_model
from swarm.launch.post_training import format_groups, format_pairs
from swarm.launch.pretraining_advice import describe_model, passes_by_source, plan_warnings
from swarm.launch.recipe_notes import recipe_notes
from swarm.launch.settings import USUAL_SWARM
from swarm.launch.source_samples import first_rows, sample_rows, source_sizes
from swarm.launch.start_notes import describe_access
from swarm.model.fragments import frozen_counts
from swarm.model.skeleton import build_skeleton
from swarm.peer.data.long_rows import describe_cut, longest_example, plan_long_rows
from swarm.peer.data.text_consent import starter_text_needs
from swarm.peer.data.training_text import vocabulary_of
from swarm.peer.hours.callback import STAGE_WARNING
from swarm.peer.post_training import describe_objective, find_reward
from swarm.plan.friends import describe_gain, home_line
from swarm.plan.measured import SCORING_SHARE, measure_loading_s, measure_tokens_per_s
from swarm.plan.needs import Costs, MachineMemory, costs_of, fewest_machines, usual_rounds_per_day
from swarm.store.state_file import file_bytes
from swarm.train.checks.device_check import check_for_forecast
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.memory.disk_needs import disk_needs, disk_shortage, free_disk_bytes, without_cached
from swarm.train.memory.memory_planner import DoesNotFit, HoldingPlan, planner_of
from swarm.train.memory.planner import plan_chain, plan_holding
from swarm.train.step.grpo import NO_SIGNAL_WARNING
from swarm.units import format_bytes, format_count, format_ratio, format_time_left, printable

NUM_SAMPLES, MAX_FILES_NAMED = 3, 20
PREVIEW_WIDTH, NAME_WIDTH = 80, 9
LARGEST_CHECKED_STREAM_BYTES = 2**29
FRIEND_GIGABYTES = (8, 16, 32, 64)
LARGEST_LOADED_MODEL = 10**9
"""Parameters outside the embedding. A preview should not take minutes to download and load weights"""
DEFERRED = "16 bits are compared with fp32 at the start, once the weights are loaded; swarm doctor shows the result"


def preview_run(config: PeerConfig) -> Iterator[str]:
    """The lines to print. Raises SwarmError for a run that could not start."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, listing_once():
        yield from _preview(config, Path(scratch))


def _preview(config: PeerConfig, scratch: Path) -> Iterator[str]:
    notes: list[str] = []
    if config.model is None:
        run = load_run(run_file(config.run))
    else:
        text = choose_data(config)
        file, warnings = find_run_file(config, Path(config.home).expanduser().absolute(), text)
        run = run_from_model(config, notes.append, scratch=scratch)[0] if file is None else load_run(file.path)
        if file is not None:
            yield from _item("run file", f"{file}, {'with your edits' if file.is_edited else 'from an earlier start'}")
        for warning in warnings:
            yield from _item("warning", runnable(warning))
    run = with_found_formats(run)
    files = LocalFiles()
    if config.model is None and config.data is not None:
        files = FilesBelow(run, Path(config.data))
    events: list[Check | Warning] = []
    given_file = None if config.model else run_file(config.run)
    run = with_grown_model(run, given_file, events.append)
    adapters = "" if run.model.lora is None else "adapters of "
    yield from _item("run", f"{run.name}: trains {adapters}{run.model.source or 'a model from random weights'}")
    yield from _item("access", describe_access(run))
    if objective := describe_objective(run):
        yield from _item("learns", objective)
    if config.recipe:
        for event in recipe_notes(run, files):
            yield from _item("warning" if isinstance(event, Warning) else event.name, event.text)
    if _has_several_parts(run) or run.objective.has_prefix:
        yield from _phases(run)
    sizes = source_sizes(run, files, with_hub=config.model is not None and bool(run.sources))
    sample = yield from _text(run, files, config, sizes)
    for note in (*notes, describe_model(run)):
        yield from _item("model", note)
    text_tokens = {name: size.tokens for name, size in sizes.items()}
    advice = list(plan_warnings(run, config, text_tokens))
    folder = previewed_folder(run, config)
    run = previewed_run(run, config, given_file, files=files, emit=events.append)
    run = _with_judged_base(run, config, folder, files, events.append)
    for event in events:
        yield from _item("warning" if isinstance(event, Warning) else event.name, event.text)
    yield from _item("method", _describe_method(run))
    yield from _needs(run, config, files, sample, max(passes_by_source(run, text_tokens).values(), default=1.0))
    for warning in advice:
        yield from _item("warning", runnable(warning))


def _with_judged_base(
    run: RunConfig, config: PeerConfig, folder: str | None, files: LocalFiles, emit: Callable[[Check], object]
) -> RunConfig:
    """The base that a start would choose, unless that takes a download or minutes."""
    if not is_rounded(run):
        return run
    if folder is None or sum(frozen_counts(build_skeleton(run)).values()) > LARGEST_LOADED_MODEL:
        emit(Check("model", "the start tries the rounded base on your rows, and keeps more bits if it needs them", 0.0))
        return run if folder is None else with_needed_correction(run, folder)
    device, _, config = check_for_forecast(config)
    return with_training_kept(run, config, device, folder=folder, files=files, cache=None, emit=emit)


def _has_several_parts(run: RunConfig) -> bool:
    return run.objective.is_supervised and (len(run.phases) > 1 or len(run.sources) > 1)


def _phases(run: RunConfig) -> Iterator[str]:
    for number, (phase, tokens) in enumerate(zip(run.all_phases(), run.phase_lengths(), strict=True), start=1):
        shares = ", ".join(f"{name} {100 * share:.3g} %" for name, share in phase.mixture.items())
        yield from _item(f"phase {number}", f"{phase.objective} for {format_count(tokens)} tokens: {shares}")
    yield from _item("rows", f"{run.train.sequence_length:,} tokens each")


def _describe_method(run: RunConfig) -> str:
    train = run.train
    optimizer = f"{train.optimizer_spec.name} at a learning rate of {train.learning_rate:g}"
    return f"{run.averaging.method.name}: {optimizer}, in steps of {train.step_tokens:,} tokens"


def _text(
    run: RunConfig, files: LocalFiles, config: PeerConfig, sizes: dict[str, TextSize]
) -> Generator[str, None, Batch]:
    """Returns the sample that it has shown."""
    tokenizer = trained_tokenizer(run)
    reward = find_reward(run, config.reward)
    for source in run.named_sources().values():
        if source.hub is not None:
            yield from _item("data", describe_hub_source(source))
    if summary := files.summary():
        yield from _item("files", summary + ("; sent to everyone who joins" if run.share_text else ""))
        yield from format_files(files.found(), lists_all=config.verbose)
    for name, passes in passes_by_source(run, {name: size.tokens for name, size in sizes.items()}).items():
        size = sizes[name]
        texts = f"{size.documents:,} text{'' if size.documents == 1 else 's'}, about {format_count(size.tokens)} tokens"
        trained = f"the run trains {format_count(round(passes * size.tokens))}, {format_ratio(passes)} times the text"
        yield from _item("text", f"{name}: {texts}; {trained}" if len(sizes) > 1 else f"{texts}; {trained}")
    for finding in _findings(run, files):
        yield from _item("layout", finding)
    warnings: list[str] = []
    for source in run.named_sources().values():
        if shards := find_eval_shards(source, files=files, warn=warnings.append):
            count = sum(bool(sample.text) for shard in shards for sample in shard.samples())
            names = ", ".join(shard.name for shard in shards[:MAX_SHOWN]) + (", ..." if shards[MAX_SHOWN:] else "")
            yield from _item(
                "held out", f"{'at least ' if source.hub else ''}{count:,} more in {names}, for validation"
            )
    unreadable = _read_all(run, files, warnings.append)
    batch = first_rows(run, NUM_SAMPLES, files, warnings.append)
    samples: Iterable[str]
    if reward is not None:
        groups = _sample(run, config, RolloutSampler(run, tokenizer, reward, warn=warnings.append), batch)
        warnings += [] if any(map(has_signal, groups)) else [f"in these samples {NO_SIGNAL_WARNING}"]
        samples = format_groups(groups, tokenizer, width=PREVIEW_WIDTH)
    elif run.objective.compares_pairs:
        samples = format_pairs(batch, tokenizer, width=PREVIEW_WIDTH)
    elif _has_several_parts(run):
        samples = list(_samples_of_each_source(run, files, warnings.append))
    else:
        samples = format_samples(batch, tokenizer, width=PREVIEW_WIDTH, names=_mark_names(run))
    for warning in dict.fromkeys(warnings):
        if not any(other.endswith(f": {warning}") for other in warnings):  # the stream repeats it with its source
            yield from _item("warning", runnable(printable(warning, max_chars=2000)))
    if len(unreadable) > MAX_SHOWN:  # the warning names only the first ones
        names = ", ".join(map(printable, unreadable[:MAX_FILES_NAMED]))
        yield from _item("left out", names + (", ..." if len(unreadable) > MAX_FILES_NAMED else ""))
    yield ""
    yield from samples
    return batch


def _samples_of_each_source(run: RunConfig, files: LocalFiles, warn: Callable[[str], None]) -> Iterator[str]:
    tokenizer = trained_tokenizer(run)
    names = _mark_names(run)
    shown = 0
    for number, phase in enumerate(run.all_phases(), start=1):
        for name in phase.mixture:
            try:
                row = sample_rows(run, name, phase.objective, 1, files, warn)
            except SwarmError as error:
                warn(f"phase {number} needs the source {name!r}, which cannot be read: {reason(error)}")
                continue
            shown += 1
            _, *lines = format_samples(row, tokenizer, width=PREVIEW_WIDTH, names=names)
            yield from (f"sample {shown}, of {name} in phase {number}", *lines)


def _mark_names(run: RunConfig) -> dict[int, str]:
    """UL2's modes and sentinels, which would decode to nothing."""
    if not any(phase.spec.has_sentinels for phase in run.phases):
        return {}
    special = SpecialTokens.of(trained_tokenizer(run), vocabulary_of(run))
    return special.names | {token: f"<gap {number}>" for number, token in enumerate(special.sentinels, start=1)}


def _sample(run: RunConfig, config: PeerConfig, sampler: RolloutSampler, batch: Batch) -> list[list[Rollout]]:
    """Answers of the untrained model. Raises SwarmError, before any download, if it does not fit into memory."""
    device, _, config = check_for_forecast(config)
    plan = plan_holding(run, config, device=device, statuses={}, peer_id="")
    with contextlib.closing(sampler):
        mode = plan.planner.memory_mode
        model = mode.build_model(run, device, weights_from=config.base, with_states=False).model
        torch.nn.Module.to(model, mode.weights_device(device))
        mode.prepare_model(model)
        prompts = sampler.read_prompts(batch.records or ())
        generator = torch.Generator(device).manual_seed(run.seed)
        return sampler.sample(model, prompts, generator=generator, at_once=plan.prompts_at_once)


def _findings(run: RunConfig, files: LocalFiles) -> list[str]:
    """Where documents end in the largest files of plain text."""
    found = []
    for source in run.named_sources().values():
        if source.format == "text":
            with contextlib.suppress(NetworkError):  # the stream reports it
                largest = sorted(find_shards(source, files=files), key=lambda shard: -shard.size)[:MAX_SHOWN]
                found += [finding for shard in largest for finding in shard.findings()]
    return list(dict.fromkeys(found))


def _read_all(run: RunConfig, files: LocalFiles, warn: Callable[[str], None]) -> list[str]:
    """Read the files on this machine to their end, which a few samples would not. Returns those that have no text."""
    empty = []
    for source in run.named_sources().values():
        shards = find_shards(source, files=files, warn=warn) if source.hub is None else []
        if not source.streaming or sum(shard.size for shard in shards) <= LARGEST_CHECKED_STREAM_BYTES:
            empty += [shard.name for shard in shards if not sum(1 for _ in shard.samples())]
    return empty


def _needs(run: RunConfig, config: PeerConfig, files: LocalFiles, sample: Batch, text_passes: float) -> Iterator[str]:
    device, why, config = check_for_forecast(config)
    yield from _item("device", f"{device}: {why}")
    costs = costs_of(run)
    upload = config.expected_upload or USUAL_SWARM.upload_bytes_per_s
    plans: list[HoldingPlan] = []
    plan: HoldingPlan | None = None
    try:
        plan, warnings = _plan_with_text(run, config, device)
    except DoesNotFit:
        if not run.has_common_text:
            raise
        yield from _item("memory", "too little to train: this peer would serve the text and collect the result")
    else:
        yield from _memory_with_long_rows(plan, files, config, device)
        yield from warnings
        for event in preview_precision(plan, config, device):
            yield from _item("warning" if isinstance(event, Warning) else "compute", runnable(event.text))
        plans = plan_chain(plan, config, device) or []
    if plans:
        speed = measure_tokens_per_s(plans, costs, sample, device, home_line(upload))
        yield from _time(plans, costs, config, device, speed=speed, upload=upload, text_passes=text_passes)
    else:
        speed = 0.0
        yield from _larger_friends(run)
    yield from _disk(run, plan, costs, config, speed=speed, upload=upload)
    yield from _traffic(run, costs, stages=max(1, len(plans)), speed=speed, upload=upload)
    if config.hours is not None and plan is not None:
        yield from _handover(plan, costs, config.hours, upload=min(upload, config.max_upload or upload))


def _handover(plan: HoldingPlan, costs: Costs, hours: str, *, upload: int) -> list[str]:
    run = plan.planner.run
    if plan.fragment_span != (0, run.fragments):
        return _item("warning", STAGE_WARNING)
    model_bytes = sum(file_bytes(numel, num_buffers(run)) for numel in costs.round_values)
    text, warning = describe_handover(hours, model_bytes, upload)
    return _item("hours", text) + _item("warning", warning)


def _disk(
    run: RunConfig, plan: HoldingPlan | None, costs: Costs, config: PeerConfig, *, speed: float, upload: int
) -> Iterator[str]:
    held = costs.round_bytes[slice(*plan.fragment_span)] if plan else costs.round_bytes
    rounds = usual_rounds_per_day(run, sum(held), tokens_per_s=speed, upload_bytes_per_s=upload)
    days = run.train.total_tokens / (speed * DAY_S) if speed else costs.rounds / rounds
    downloads = None if config.base is None else False
    needs = disk_needs(run, plan, is_starter=True, downloads=downloads, rounds_per_day=rounds, run_days=days)
    needs = without_cached(needs, run)
    home = Path(config.home)
    text = f"needs {format_bytes(needs.total_bytes)} ({format_bytes(free_disk_bytes(home))} free)"
    if needs.download_bytes:
        text += f", of which {format_bytes(needs.download_bytes)} are downloaded"
    if needs.daily_bytes:
        text += f"; writes about {format_bytes(needs.daily_bytes)} a day"
    yield from _item("disk", text)
    if error := disk_shortage(needs, home):
        yield from _item("warning", f"{error.what}: {error.why}. To start it, {error.do}")


def _traffic(run: RunConfig, costs: Costs, *, stages: int, speed: float, upload: int) -> Iterator[str]:
    round_bytes = sum(costs.round_bytes)
    daily = daily_round_bytes(run, round_bytes // stages, tokens_per_s=speed, upload_bytes_per_s=upload)
    if stages > 1:
        daily = min(daily + round(DAY_S * speed * (costs.forward_bytes + costs.back_bytes)), DAY_S * upload)
    text = f"about {format_bytes(daily)} a day with friends"
    if run.train.total_tokens < DAY_S * speed:
        text += f", or {format_bytes(round(daily * run.train.total_tokens / speed / DAY_S))} for this run"
    yield from _item("traffic", f"{text}, in both directions; {format_bytes(round_bytes)} for each round")


def _time(
    plans: list[HoldingPlan],
    costs: Costs,
    config: PeerConfig,
    device: torch.device,
    *,
    speed: float,
    upload: int,
    text_passes: float,
) -> Iterator[str]:
    run = plans[0].planner.run
    friends = len(plans) - 1
    company = f"with {friends} friend{'' if friends == 1 else 's'}" if friends else "alone"
    loadings = 1 + (1 / len(plans) if friends else 0)  # friends load their parts after the starter has read all
    seconds = loadings * measure_loading_s(plans[0], costs, device) + run.train.total_tokens / speed
    time = format_time_left(seconds if config.no_validation else seconds / (1 - SCORING_SHARE))
    yield from _item("time", f"about {time} {company}, at {format_count(speed)} tokens/s")
    if friends:
        yield from _item("friends", f"{friends} needed with a machine like this one, to hold the rest of the model")
    elif run.averaging.pace.follows_peers:
        gain = describe_gain(run, costs, tokens_per_s=speed, upload_bytes_per_s=upload, text_passes=text_passes)
        yield from _item("friends", gain)


def _larger_friends(run: RunConfig) -> Iterator[str]:
    """How many friends a run needs that machines like this one cannot train."""
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    for gigabytes in FRIEND_GIGABYTES:
        fewest = fewest_machines(planner, MachineMemory("", gigabytes * 10**9))
        if not fewest.too_large:
            yield from _item("friends", f"{len(fewest.holding_plans)} needed with {gigabytes} GB of free memory")
            return
    yield from _item("friends", runnable(f"need more than {FRIEND_GIGABYTES[-1]} GB of free memory; see swarm plan"))


def _plan_with_text(run: RunConfig, config: PeerConfig, device: torch.device) -> tuple[HoldingPlan, list[str]]:
    """The plan of the start, and a warning if that would ask first. Raises DoesNotFit."""
    text = starter_text_needs(run, config, None)
    warnings = []
    plan = plan_holding(run, config, device=device, statuses={}, peer_id="", text=replace(text, has_consent=True))
    try:
        if plan.fragment_span != (0, run.fragments):
            plan = plan_holding(run, config, device=device, statuses={}, peer_id="", text=text)
    except NeedsConsent as refusal:
        warnings = _item("warning", f"{refusal.summary}; {refusal.do}")
    return plan, warnings


def _memory_with_long_rows(
    plan: HoldingPlan, files: LocalFiles, config: PeerConfig, device: torch.device
) -> Iterator[str]:
    longest = longest_example(plan.planner.run, files, config.base)
    plan = plan_long_rows(plan, longest, partial(plan_holding, config=config, device=device, statuses={}, peer_id=""))
    yield from _memory(plan)
    if longest > plan.longest_row:
        yield from _item("warning", describe_cut(plan, longest))


def _memory(plan: HoldingPlan) -> Iterator[str]:
    """What this peer needs for its own training, and what it may take beyond that to serve others."""
    most = plan.memory_plan
    gpu = f" and {format_bytes(most.gpu_limit_bytes)} on the GPU" if most.gpu_bytes else ""
    available = f"{format_bytes(most.main_limit_bytes)}{gpu} available"
    yield from _item("memory", f"{plan.memory_summary} ({available}) for {plan.description}")
    if plan.optional_memory:
        yield from _item("", plan.optional_memory)


def _item(name: str, text: str) -> list[str]:
    margin = " " * NAME_WIDTH
    text = printable(text, max_chars=10_000)  # it can have names of files and columns
    return textwrap.wrap(
        text, PREVIEW_WIDTH, initial_indent=f"{name:<{NAME_WIDTH}}", subsequent_indent=margin, break_on_hyphens=False
    )


def preview_precision(plan: HoldingPlan, config: PeerConfig, device: torch.device) -> list[Check | Warning]:
    """The verdict of the precision check, for `--check`. Empty in fp32, and for random weights. Stores nothing in the
    home folder."""
    run = plan.planner.run
    mode = plan.planner.memory_mode
    events: list[Any] = []
    check = PrecisionCheck(run, mode, device, bus=Bus(events.append))
    if not (check.is_needed and is_pretrained(run)):
        return []
    first, end = (sum(size.num_blocks for size in plan.planner.sizes[:cut]) for cut in plan.fragment_span)
    if verdict := check.stored_verdict(range(first, end)):
        check.report(verdict, 0.0)
    elif first == 0 and plan.planner.forward_flop <= 2 * LARGEST_LOADED_MODEL:
        mode = replace(mode, home=None)
        held = mode.build_model(run, device, part=plan.fragment_span, weights_from=config.base, with_states=False)
        mode.prepare_model(held.model, device)
        PrecisionCheck(run, mode, device, bus=Bus(events.append)).check_first_stage(held.stage, config.base)
        del held
        gc.collect()  # a model has reference cycles
        release_cached_memory()
    return events or [Check("precision", DEFERRED, 0.0)]
