"""`--recipe`: applies the sources and phases of a preset to any pretrained model, at any length.

In the long form, the phases keep their shares of the run, and steps and rounds are those of a long run. Bidirectional
prompts first break a causal model, and a short run ends before it has recovered. So the short form stays causal.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from swarm.averaging.methods.fine_tune import choose_rate
from swarm.config import ModelConfig, PeerConfig, PhaseConfig, RunConfig, SourceConfig, load_run
from swarm.data.sources.found_format import with_found_format
from swarm.data.sources.hub_commits import current_commits, with_commits
from swarm.errors import ConfigError
from swarm.host.presets import preset_path
from swarm.launch.chosen_text import ChosenText, choose_eval_files, choose_tasks
from swarm.launch.new_model.pace import measure_pace
from swarm.launch.overrides import given_settings, with_settings
from swarm.launch.settings import choose_fragments, choose_rounds, choose_steps, rounded, with_changed_model
from swarm.model.architecture import architecture, max_positions
from swarm.model.segment_support import check_segments
from swarm.model.skeleton import skeleton_from_config
from swarm.model.structure import longest_packed_row
from swarm.plan.needs import costs_of
from swarm.train.checks.device_check import check_for_forecast
from swarm.train.optim.long_run_defaults import with_long_run_defaults
from swarm.units import parse_duration

TEXT_SOURCE = "pile"
LONG_FORM_TOKENS = 1_000_000_000
"""UL2 and prefixes were measured to harm a short run. Their published gains are from runs of over a billion tokens"""
SHORT_TASK_WEIGHTS = {"p3": 8, "ni": 8, "cot": 1}
SHORT_TEXT_SHARE = 0.1
SHORT_CLASSIFICATION_SHARE = 0.8
"""A short run has time to learn one thing: to answer with one of the labels that its prompt shows"""
USUAL_TASK_TOKENS = 256
"""Rows of a short run still have room for two tasks of this length"""
FEWEST_PHASE_ROUNDS = 4
TIMED_TOKENS = 100_000
"""The first timing has the short rows of such a run, so that it is quick on a slow machine"""


def recipe_run(config: PeerConfig, text: ChosenText, model: str, upload_bytes_per_s: int) -> RunConfig:
    """The run of a command with `--recipe`. Raises SwarmError."""
    given = given_settings(config)
    if config.learning_rate:
        given.setdefault("train.learning_rate", config.learning_rate)
    preset = load_run(preset_path(f"runs/{config.recipe}.yaml"))
    revision = preset.model.revision if model.lower() == str(preset.model.source).lower() else None
    run = replace(
        _with_sources(preset, config, text, given),
        name=text.public_name,
        model=ModelConfig(source=model, revision=revision),
        tokenizer=model,
        fragments=1,
    )
    run = with_settings(run, given, without=("train", "averaging"))
    run = replace(run, model=with_changed_model(replace(run, phases=[]), given).model)  # only the long form needs UL2
    run = with_commits(run, current_commits(run))
    layers = architecture(run).get_text_config().num_hidden_layers
    run = replace(run, fragments=given.get("fragments") or choose_fragments(layers, costs_of(run).parameters))
    schedule = {key: value for key, value in given.items() if key.startswith(("train.", "averaging."))}
    run_of_length = partial(_with_length, run, schedule, upload_bytes_per_s, config.recipe_form)
    if config.duration:
        return run_of_length(_tokens_in(config.duration, run_of_length, config, upload_bytes_per_s))
    return run_of_length(given["train.total_tokens"])


def _with_sources(preset: RunConfig, config: PeerConfig, text: ChosenText, given: Mapping[str, Any]) -> RunConfig:
    sources = dict(preset.sources)
    if text.hub != sources[TEXT_SOURCE].hub:
        sources[TEXT_SOURCE] = _text_source(config, text, given)
    for name, files in choose_tasks(config).items():
        replaced = sources.pop(name)
        if files is not None:
            sources[name] = replace(
                replaced, hub=None, revision=None, streaming=False, files=[files.pattern], all_files=files.all_files
            )
    phases = [
        replace(phase, mixture={name: share for name, share in phase.mixture.items() if name in sources})
        for phase in preset.phases
    ]
    return replace(preset, sources=sources, phases=phases)


def _text_source(config: PeerConfig, text: ChosenText, given: Mapping[str, Any]) -> SourceConfig:
    source = SourceConfig(text_field=config.text_field or SourceConfig.text_field, encoding=config.encoding or "")
    if text.hub is None:
        eval_files = choose_eval_files(text, config.eval_data)
        source = replace(source, files=[text.pattern], all_files=text.all_files, eval_files=eval_files)
    else:
        from swarm.launch.hub_data import hub_source  # `datasets` is optional

        source = hub_source(text.hub, source, given)
    source = with_found_format(source)
    if source.format != "text":
        raise ConfigError(
            f"the recipe needs plain text, and {config.data} has the format {source.format}",
            why="it mixes documents with its tasks",
            do="name books or articles, and give rows with `inputs` and `targets` as --tasks p3=PATH",
        )
    return source


def _with_length(
    run: RunConfig, given: Mapping[str, Any], upload_bytes_per_s: int, form: str | None, tokens: int
) -> RunConfig:
    """Scale `run`, which has the preset's schedule, to `tokens`. Without a `form`, the length decides."""
    is_long = form == "long" if form else tokens >= LONG_FORM_TOKENS
    model = architecture(run)
    window = longest_packed_row(skeleton_from_config(architecture(run)).model)
    longest = min(filter(None, [run.train.sequence_length, max_positions(model), window]))
    steps = choose_steps(tokens, most=longest, longest_chat=USUAL_TASK_TOKENS, epochs=1)
    length = given.get("train.sequence_length", steps.sequence_length)
    shares = [one / run.train.total_tokens for one in run.phase_lengths()]
    sizes = model.get_text_config()
    chosen: dict[str, Any] = {
        "train.optimizer": "adamw",
        "train.learning_rate": choose_rate(layers=sizes.num_hidden_layers, width=sizes.hidden_size, lora=False),
        "train.plateau": round(1 - shares[-1], 2),  # in the long form, the tasks begin at the full rate
    }
    if is_long:
        check_segments(model, sequence_length=length)
        run = with_changed_model(run, {})
        chosen["averaging.long_run"] = True
    else:
        run = _short_form(run)
        shares = [1.0]
        chosen["train.batch_sequences"] = 1  # a step averages over its targets, of which a row of text has far more
    if tokens * min(shares) < FEWEST_PHASE_ROUNDS * length:
        raise ConfigError(
            f"{tokens:,} tokens are too few for the recipe",
            why=f"each phase needs at least {FEWEST_PHASE_ROUNDS} rows of {length:,} tokens",
            do="allow more time or tokens, or choose a smaller model",
        )
    phases = [replace(phase, tokens=round(share * tokens)) for phase, share in zip(run.phases, shares, strict=True)]
    phases[-1] = replace(phases[-1], tokens=None)  # so that the owner can change the length
    chosen |= given
    run = replace(run, phases=phases, train=replace(steps, total_tokens=tokens, sequence_length=length))
    run = with_settings(replace(run, averaging=choose_rounds(run, upload_bytes_per_s)), chosen)
    run = with_long_run_defaults(run, chosen, is_pretrained=True)
    round_tokens = min(run.averaging.tokens_per_round, min(run.phase_lengths()) // FEWEST_PHASE_ROUNDS)
    return with_settings(run, {"averaging.tokens_per_round": round_tokens, **given})


def _short_form(run: RunConfig) -> RunConfig:
    weights = {name: weight for name, weight in SHORT_TASK_WEIGHTS.items() if name in run.sources}
    task_share = (1 - SHORT_TEXT_SHARE) / max(1, sum(weights.values()))
    mixture = {name: round(100 * task_share * weight, 1) for name, weight in weights.items()}
    mixture[TEXT_SOURCE] = 100 * SHORT_TEXT_SHARE
    tasks = {name: replace(run.sources[name], classification_share=SHORT_CLASSIFICATION_SHARE) for name in weights}
    return replace(run, sources=run.sources | tasks, phases=[PhaseConfig(objective="answers", mixture=mixture)])


def _tokens_in(duration: str, run_of_length: Callable[[int], RunConfig], config: PeerConfig, upload: int) -> int:
    """The speed depends on the size of a step, which depends on the length, so it may be measured twice."""
    tokens = max(TIMED_TOKENS, 100 * given_settings(config).get("train.sequence_length", 0))
    for _ in range(2):
        device, _, checked = check_for_forecast(config)
        pace = measure_pace(run_of_length, tokens, checked, device, upload)
        if pace is None:
            raise ConfigError(
                "--duration cannot be planned on this machine",
                why="machines like it have too little memory for this model",
                do="set the length instead, as in --set total_tokens=100M, or choose a smaller model",
            )
        timed = run_of_length(tokens).train.step_tokens
        tokens = rounded(pace.tokens_in(parse_duration(duration)))
        if run_of_length(tokens).train.step_tokens == timed:
            break
    return tokens
