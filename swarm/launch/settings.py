"""Default hyperparameters for a given model and amount of data.

They describe a run of one peer. The run is adaptive, so it scales them to the peers that take part
(averaging/methods/fine_tune.py).
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download

from swarm.averaging.methods.fine_tune import PEER_BETAS, choose_rate, choose_round_tokens
from swarm.averaging.traffic import USUAL_PEERS, USUAL_UPLOAD_BYTES_PER_S
from swarm.config import (
    AveragingConfig,
    DataConfig,
    LoraConfig,
    ModelConfig,
    PeerConfig,
    PhaseConfig,
    RunConfig,
    SourceConfig,
    TrainConfig,
)
from swarm.config.averaging import FINE_TUNE
from swarm.config.data import CHAT_FORMATS
from swarm.config.texts import DEFAULT_EPOCHS
from swarm.data.examples.long_texts import LONGEST_ROW
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import RewardSource
from swarm.data.sources.found_format import with_mixed_files
from swarm.data.sources.text_size import TextSize, longest_possible_row, measure_text
from swarm.data.text.tokenizer import load_tokenizer
from swarm.data.text.tokenizer_files import MODEL_FILES, read_tokenizer_files
from swarm.errors import ConfigError
from swarm.export.exported_run import run_of_model
from swarm.host.hardware.container import total_bytes
from swarm.host.hardware.device import choose_device, total_gpu_bytes
from swarm.host.hardware.workload import FP32_BYTES
from swarm.launch.chosen_text import ChosenText, choose_eval_files
from swarm.launch.model_growth import with_enough_rows
from swarm.launch.overrides import config_settings, with_settings
from swarm.launch.post_training import (
    PAIRS_PER_STEP,
    PROMPTS_PER_STEP,
    choose_passes,
    with_objective,
    with_prompt_rows,
)
from swarm.launch.pretraining_config import fit_for_pretraining, with_config_values, with_context
from swarm.model.architecture import architecture, hub_error, is_folder, max_positions, read_config
from swarm.model.objectives.sampling import cache_values
from swarm.model.objectives.training_loss import loss_of, prepare_for_loss
from swarm.model.skeleton import build_skeleton
from swarm.model.source_config import source_values, with_merged_config
from swarm.plan.friends import LEAST_GAIN, times_sooner
from swarm.plan.hardware import similar_gpu
from swarm.plan.needs import Costs, MachineMemory, costs_of, fewest_machines
from swarm.train.memory.memory_planner import planner_of
from swarm.train.memory.microbatches import STAGE_IN_FLIGHT
from swarm.train.memory.planner import machines_needed
from swarm.train.optim.long_run_defaults import with_long_run_defaults
from swarm.units import format_bytes

HELD_OUT_PERCENT = 5.0
ONE_EPOCH_TOKENS = 50_000_000
"""A larger data set of the hub is read once by default"""
HELD_OUT_ANSWERS, HELD_OUT_REWARDS = (30, 10), (50, 15)
"""Rows to hold out of a small file, and the highest percentage: for supervised runs, and for pairs or prompts"""
USUAL_SEQUENCE, SHORTEST_SEQUENCE = 256, 64
"""Rows are shortened to the usual length to give a run enough steps, and further only for a tiny text or stages"""
ESTIMATE_MARGIN = 1.1
"""The tokens of an example are estimated from its characters"""
ROW_MEMORY_SHARE = 0.5
"""Rows grow only while training takes at most this share of the memory, which leaves room for smaller peers"""
FEWEST_SEQUENCES = 32
"""Minimum number of rows that even a tiny text should fill"""
CHATS_PER_SEQUENCE = 2
"""A row fits the longest chat this many times, which keeps padding low"""
USUAL_STEPS, FEWEST_STEPS, LARGEST_STEP_TOKENS = 800, 20, 8192
"""The batch size grows only once a run has the usual number of steps, since many small steps parallelize better than a
few large ones"""
WARMUP_SHARE, INNER_RAMP_STEPS = 0.03, 5
FULL_WARMUP_STEPS, LONGEST_WARMUP_SHARE = 20, 0.25
"""A short run on all pretrained weights warms up for longer if its rate is a default. Should that be too high, three
steps would damage the model before any validation could show it"""
FP32_BASE_PARAMETERS = 200_000_000
"""A smaller base that is not stored in bfloat16 is kept in fp32"""
BASE_MEMORY_SHARE = 0.5
"""A base is quantized to nf4 if in bfloat16 it would take more than this share of the memory"""
FRAGMENT_PARAMETERS, FEWEST_FRAGMENTS = 200_000_000, 4
SMALL_FRAGMENT_PARAMETERS = 15_000_000
"""At 20 Mbit/s, the bytes of a smaller fragment take little longer than the messages around them"""
MOST_SMALL_FRAGMENTS = 8
FULL_BITS, LORA_BITS, LONGEST_UPLOAD_S = 2, (4, 2), 60
"""Adapters use the highest of these precisions at which a peer can upload its share within this time, and at
which rounds keep up with its GPU"""
FEEDBACK_BITS = (1, 2, 3)
"""With more bits, rounding adds only about 1 % to the variance of a contribution"""
UPLOAD_SHARE = 0.2
"""Maximum share of the time for which timer-triggered rounds may saturate a connection"""
FRIEND_BASE_BYTES = 4_000_000_000
"""The largest base that leaves room for training on an ordinary laptop or GPU with 8 GB"""
MOST_LEFT_OUT = 0.5
"""A new run is refused if a larger share of its examples cannot be trained"""
USUAL_LIMIT = 1024
"""Rows exceed the usual limit only for examples that need it, since attention gets slower with the length"""


@dataclass(frozen=True)
class ExpectedSwarm:
    peers: int
    upload_bytes_per_s: int
    """Upload speed of the slowest peer"""


USUAL_SWARM = ExpectedSwarm(USUAL_PEERS, USUAL_UPLOAD_BYTES_PER_S)


def choose_settings(
    text: ChosenText,
    model: str,
    *,
    lora: bool,
    chat: bool,
    expected: ExpectedSwarm = USUAL_SWARM,
    learning_rate: float | None = None,
    epochs: float | None = None,
    text_field: str | None = None,
    prompt_field: str | None = None,
    memory_bytes: int | None = None,
    reward: str | None = None,
    given: Mapping[str, Any] | None = None,
    eval_data: str | None = None,
    columns: dict[str, str] | None = None,
    system_prompt: str = "",
    from_scratch: bool = False,
    design: Callable[[RunConfig], tuple[RunConfig, dict[str, Any]]] | None = None,
) -> tuple[RunConfig, TextSize]:
    """A run that trains this model on this text, and how much text it is. `memory_bytes`: what the starter may use; by
    default all of its GPU, or else of its main memory. `reward`: the value of --reward. `given`: values that the user
    has chosen, by key; the other settings adapt to them. `design` makes a new model once the text is known. Raises
    SwarmError for a model, text or reward that cannot be used."""
    given = given or {}
    source = None if reward is None else RewardSource.read(reward)
    may_use_pairs = lora and not chat and text_field is None
    chat = chat or bool(prompt_field or columns or system_prompt)
    field = text_field or DataConfig.text_field
    data = DataConfig(
        files=[text.pattern],
        text_field=field,
        held_out_percent=HELD_OUT_PERCENT,
        all_files=text.all_files,
        encoding=given.get("data.encoding", ""),
        eval_files=[] if text.hub else choose_eval_files(text, eval_data),
    )
    chats = SourceConfig(
        format="chat", prompt_field=prompt_field, columns=columns or {}, system_prompt=system_prompt, **asdict(data)
    )
    sources = {"chats": chats} if chat else {}
    if text.hub is not None:
        from swarm.launch.hub_data import hub_source  # `datasets` is optional

        sources = {"data": hub_source(text.hub, chats if chat else SourceConfig(**asdict(data)), given)}
    run = with_objective(
        RunConfig(
            name=text.public_name,
            model=ModelConfig(source=model, lora=LoraConfig() if lora else None),
            tokenizer=model,
            data=None if sources else data,
            sources=sources,
        ),
        reward=source,
        may_use_pairs=may_use_pairs,
    )
    if not given.keys() & {"format", "data.format", "phases.objective"}:
        run = with_mixed_files(run)
    if not run.phases and any(one.format not in ("text", "chat") for one in run.sources.values()):
        run = replace(run, phases=[PhaseConfig(objective="answers")])  # as for chats, which need no objective
    run = with_settings(run, given, without=("train", "averaging", "phases"))
    if "phases.objective" in given:  # the defaults below depend on it
        run = with_settings(run, {"phases.objective": given["phases.objective"]})
    elif not from_scratch:
        run = _with_inherited_objective(run)
    if design is not None:
        run, planned = design(run)
        # Its context follows from its size, so the user has no other model to turn to.
        cuts = {"data.cut_prompts": True} if any(one.format != "text" for one in run.sources.values()) else {}
        given = {**planned, **cuts, **given}
    if from_scratch:
        run = with_random_weights(run, given)
        given = {key: value for key, value in given.items() if key != "model.revision"}
    else:
        run = with_changed_model(run, given)
        given = {key: value for key, value in given.items() if key != "model.new_rows"}
    config = architecture(run)
    text_config = config.get_text_config()
    tokenizer = load_tokenizer(run, rows=text_config.vocab_size)
    skeleton = build_skeleton(replace(run, model=replace(run.model, lora=None), phases=[]))
    prepare_for_loss(skeleton, loss_of(run))
    parameters = sum(parameter.numel() for parameter in skeleton.parameters())
    base = choose_base(parameters, is_bf16=config.dtype == torch.bfloat16, memory_bytes=memory_bytes or _memory_bytes())
    run = replace(
        run,
        model=replace(run.model, lora=LoraConfig(base=base) if lora else None),
        fragments=choose_fragments(text_config.num_hidden_layers, parameters),
    )
    run = with_settings(run, given, without=("train", "averaging", "phases"))

    def fitting_row(needed: float) -> int:
        sampled = PROMPTS_PER_STEP * PhaseConfig.group_size if run.objective.samples_answers else 0
        memory = memory_bytes or int(ROW_MEMORY_SHARE * _memory_bytes())
        return row_limit(run, config, needed, memory_bytes=memory, sampled_at_once=sampled)

    def longest_row(needed: float) -> int:
        return given.get("train.sequence_length") or fitting_row(needed)

    run = run if source is None else with_prompt_rows(run, tokenizer, source, longest_row=longest_row)
    positions = longest_possible_row(run)
    size = measure_text(run, tokenizer, LocalFiles(), with_hub=True, longest_row=positions)
    if text.hub is not None and size.tokens >= ONE_EPOCH_TOKENS:
        epochs = epochs or 1.0
    has_examples = any(one.format != "text" for one in run.sources.values())
    run = _with_enough_held_out(run, size.documents) if has_examples else run
    most = longest_row(ESTIMATE_MARGIN * size.usual_longest if has_examples else 0)
    if has_examples and size.longest > min(most, positions):
        # A longer example gets a row of its own, unless the run's rows become the model's context.
        has_one_length = from_scratch or given.get("averaging.mode") == "sync"
        own_row = most if has_one_length else max(most, fitting_row(size.longest))
        if own_row != positions and size.longest > min(own_row, positions):
            size = measure_text(run, tokenizer, LocalFiles(), with_hub=True, longest_row=own_row)
        _check_examples_fit(size, own_row)
    _check_template_fits(size)
    others = {key: value for key, value in given.items() if key != "train.total_tokens"}
    train = _steps_for(run, size, most=most, epochs=epochs, given=others)
    has_own_length = given.get("train.total_tokens", train.total_tokens) != train.total_tokens
    if has_own_length:
        train = _steps_for(run, size, most=most, epochs=epochs, given=given)
    has_own_texts = text.hub is None and not run.averaging.method.is_exact
    if has_own_texts and not has_own_length and not given.keys() & {"phases", "phases.tokens"}:
        train = replace(train, epochs=epochs or min(DEFAULT_EPOCHS, round(train.total_tokens / max(1, size.tokens), 1)))
    if not (lora or from_scratch or learning_rate or "train.learning_rate" in given):
        gentle = rounded(min(FULL_WARMUP_STEPS * train.step_tokens, LONGEST_WARMUP_SHARE * train.total_tokens))
        train = replace(train, warmup_tokens=max(train.warmup_tokens, gentle))
    rate = choose_rate(layers=text_config.num_hidden_layers, width=text_config.hidden_size, lora=lora)
    rate = float(f"{rate * run.objective.rate_factor:.2g}")
    run = replace(run, train=replace(train, learning_rate=learning_rate or rate))
    run = with_settings(run, given, without=("averaging",))
    if from_scratch:
        run = with_trained_context(run, given)
    averaging = choose_rounds(run, expected.upload_bytes_per_s, chosen_bits=given.get("averaging.bits"))
    if "averaging.codec" in given:  # it may leave out most of a contribution
        averaging = replace(averaging, error_feedback=1.0)
    run = with_settings(replace(run, averaging=averaging), given)
    chosen_keys = [*given, "train.learning_rate"] if learning_rate else list(given)
    return with_long_run_defaults(run, chosen_keys, is_pretrained=not from_scratch), size


def _check_examples_fit(size: TextSize, longest_row: int) -> None:
    if size.too_long > MOST_LEFT_OUT:
        raise ConfigError(
            f"about {100 * size.too_long:.0f} % of the examples are longer than a row ({longest_row:,} tokens)",
            why="the model's positions or the memory allow no more, and a cut prompt may lack what its answer needs",
            do="choose a model with more positions, or a larger --sequence-length for stages. To train on the two ends "
            "of each prompt, add --set cut_prompts=true",
        )


def _check_template_fits(size: TextSize) -> None:
    """If the template refuses all chats, the reader has a more exact error."""
    if MOST_LEFT_OUT < size.refused < 1:
        raise ConfigError(
            f"the tokenizer's chat template refuses about {100 * size.refused:.0f} % of the chats",
            do="check their roles and order, or use a tokenizer with another template",
        )


def with_changed_model(run: RunConfig, given: Mapping[str, Any]) -> RunConfig:
    """Give a pretrained model the `given` keys of its config, and the rows that the run needs. Raises SwarmError."""
    chosen = config_settings(given)
    if chosen:
        original = source_values(run.model)
        model = replace(run.model, config=with_config_values(original, chosen))
        run = replace(run, model=with_merged_config(model, original))
    return with_enough_rows(run)


def _with_inherited_objective(run: RunConfig) -> RunConfig:
    """A model that reads its prompt in both directions keeps its objective, except on chats, which have no prefix."""
    earlier = run_of_model(str(run.model.source), run.model.revision)
    has_chats = any(source.format in CHAT_FORMATS for source in run.sources.values())
    if earlier is None or not earlier.objective.has_prefix or has_chats:
        return run
    return replace(run, phases=[PhaseConfig(objective=earlier.phases[-1].objective)])


def _with_enough_held_out(run: RunConfig, rows: int) -> RunConfig:
    """A row gives one score, where a text gives one per token. So more of a small file is held out."""
    ((name, source),) = run.sources.items()
    wanted, most = HELD_OUT_ANSWERS if run.objective.is_supervised else HELD_OUT_REWARDS
    percent = min(most, max(source.held_out_percent, round(100 * wanted / max(1, rows))))
    return replace(run, sources={name: replace(source, held_out_percent=float(percent))})


def choose_base(parameters: int, *, is_bf16: bool, memory_bytes: int) -> str:
    """Choose the format of a frozen base: a lossless one if memory allows it."""
    if 2 * parameters > BASE_MEMORY_SHARE * memory_bytes:
        return "nf4"
    return "fp32" if not is_bf16 and parameters < FP32_BASE_PARAMETERS else "bf16"


def _memory_bytes() -> int:
    return total_gpu_bytes() or total_bytes()


def choose_fragments(layers: int, parameters: int) -> int:
    return min(layers, max(FEWEST_FRAGMENTS, math.ceil(parameters / FRAGMENT_PARAMETERS)))


def with_small_fragments(run: RunConfig) -> RunConfig:
    """The run with more fragments, if its method gains from them. If their uploads are staggered, a result is late
    by its own fragment's share of a round."""
    if not run.averaging.method.staggers_rounds:
        return run
    layers = architecture(run).get_text_config().num_hidden_layers
    count = min(layers, MOST_SMALL_FRAGMENTS, costs_of(run).parameters // SMALL_FRAGMENT_PARAMETERS)
    return replace(run, fragments=max(run.fragments, count))


def _steps_for(
    run: RunConfig, size: TextSize, *, most: int, epochs: float | None, given: Mapping[str, Any]
) -> TrainConfig:
    if "train.total_tokens" in given:
        epochs = given["train.total_tokens"] / max(1, size.tokens)
    if run.objective.samples_answers:  # the length of its rows is chosen already
        length = run.train.sequence_length
        epochs = epochs or choose_passes(size.documents / PROMPTS_PER_STEP)
        return _train_config(length, PROMPTS_PER_STEP, rounded(max(epochs * size.tokens, PROMPTS_PER_STEP * length)))
    if run.objective.compares_pairs:
        epochs = epochs or choose_passes(size.documents / PAIRS_PER_STEP)
    # rows are never shortened below the longest chat, which thus pins a length that the user has chosen
    longest = size.longest if any(source.format != "text" for source in run.sources.values()) else 0
    longest = most if "train.sequence_length" in given else longest
    return choose_steps(size.tokens, most=most, longest_chat=longest, epochs=epochs)


def choose_steps(tokens: int, *, most: int, longest_chat: int = 0, epochs: float | None = None) -> TrainConfig:
    """Choose the row length, batch size and run length for `tokens` of text. `most` is the model's longest row."""
    total = (epochs or DEFAULT_EPOCHS) * tokens
    length = most
    while length // 2 >= max(SHORTEST_SEQUENCE, CHATS_PER_SEQUENCE * longest_chat) and (
        tokens < FEWEST_SEQUENCES * length or (length > USUAL_SEQUENCE and total < USUAL_STEPS * length)
    ):
        length //= 2
    total = rounded(max(total, (1 if epochs else FEWEST_STEPS) * length))
    return _train_config(length, max(1, min(total // USUAL_STEPS, LARGEST_STEP_TOKENS) // length), total)


def _train_config(length: int, sequences: int, total: int) -> TrainConfig:
    return TrainConfig(
        sequence_length=length,
        batch_sequences=sequences,
        total_tokens=total,
        warmup_tokens=rounded(total * WARMUP_SHARE),
        final_learning_rate=0.0,
        betas=PEER_BETAS,
        weight_decay=0.0,
        ramp_steps=INNER_RAMP_STEPS,
    )


def choose_rounds(run: RunConfig, upload_bytes_per_s: int, *, chosen_bits: int | None = None) -> AveragingConfig:
    """Choose the averaging settings. On a slow connection, rounds get longer automatically."""
    for bits in (FULL_BITS,) if run.model.lora is None else LORA_BITS:
        averaging = AveragingConfig(
            adaptive=True,
            tokens_per_round=choose_round_tokens(run),
            bits=bits,
            last_bits=bits,
            error_feedback=float((chosen_bits or bits) in FEEDBACK_BITS),
            warm_steps=0,
            fine_embeddings=run.model.lora is not None,
        )
        costs = costs_of(replace(run, averaging=averaging))
        # a peer sends its contribution, and about as much again in results
        upload_s = 2 * sum(costs.round_bytes) / upload_bytes_per_s
        if upload_s <= LONGEST_UPLOAD_S and not _outpaces_line(
            replace(run, averaging=averaging), costs, upload_bytes_per_s
        ):
            break
    return replace(averaging, max_round_s=float(min(3600, 60 * math.ceil(upload_s / UPLOAD_SHARE / 60))))


def _outpaces_line(run: RunConfig, costs: Costs, upload_bytes_per_s: int) -> bool:
    """Whether friends with this machine's GPU would end the run clearly sooner with half the bytes in a round. The
    speed is computed instead of timed, so that the same command always gives the same run."""
    if not (gpu_bytes := total_gpu_bytes()):
        return False
    speed = similar_gpu(gpu_bytes).tokens_per_s(
        flop=costs.passes * sum(costs.forward_flop), launches=sum(costs.launches) / costs.step_tokens, halved=True
    )
    whole, halved = (
        times_sooner(run, costs, peers=USUAL_SWARM.peers, tokens_per_s=speed, upload_bytes_per_s=rate, all_train=True)
        for rate in (upload_bytes_per_s, 2 * upload_bytes_per_s)
    )
    return halved >= LEAST_GAIN * whole


def rounded(count: float) -> int:
    """Round to two significant digits, for readability and so that a slightly changed text gives the same run."""
    digits = max(0, len(str(int(count))) - 2)
    return max(1, int(round(count, -digits)))


def with_fitting_base(run: RunConfig, config: PeerConfig, say: Callable[[str], object]) -> RunConfig:
    """Quantizes the frozen base of a new run if fewer machines can then train it: the starter's, or those of friends.
    All peers must use the same base, so a starter with a large machine does not choose for itself alone."""
    lora = run.model.lora
    if lora is None or lora.base == "nf4":
        return run
    quantized = replace(run, model=replace(run.model, lora=replace(lora, base="nf4")))
    sizes = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0).sizes
    if (base_bytes := sum(size.base_bytes - size.tied_bytes for size in sizes)) > FRIEND_BASE_BYTES:
        why = f"its {format_bytes(base_bytes)} in {lora.base} are too much for a friend with 8 GB of memory"
    elif config.fragment_span is None and config.role == "trainer" and _saves_machines(run, quantized, config):
        why = f"the whole model does not fit into free memory in {lora.base}"
    else:
        return run
    say(f"the frozen base is quantized to nf4, because {why}. To prevent that: --set model.lora.base={lora.base}")
    return quantized


def with_exact_base(run: RunConfig, config: PeerConfig) -> RunConfig:
    """The run with an fp32 base if that fits. It is for a base with a merged adapter, whose changes are often below the
    resolution of bfloat16."""
    if (lora := run.model.lora) is None:
        return run
    exact = replace(run, model=replace(run.model, lora=replace(lora, base="fp32")))
    return exact if with_fitting_base(exact, config, lambda text: None) is exact else run


def with_rows_for_stages(run: RunConfig, config: PeerConfig, say: Callable[[str], object]) -> RunConfig:
    """Divides a step of plain text into more and shorter rows if the model is trained in stages, which can work only on
    different rows at the same time."""
    length = run.train.sequence_length
    rows = run.train.batch_sequences
    while rows < STAGE_IN_FLIGHT and length // 2 >= SHORTEST_SEQUENCE:
        length, rows = length // 2, 2 * rows
    is_plain_fine_tune = not run.is_mixture and run.averaging.method is FINE_TUNE
    if not is_plain_fine_tune or rows == run.train.batch_sequences or config.role != "trainer":
        return run
    if _machines_needed(run, config) == 1:
        return run
    usual = run.train.sequence_length
    say(f"rows have {length} tokens, so that all stages have work. For longer ones: --sequence-length {usual}")
    return replace(run, train=replace(run.train, sequence_length=length, batch_sequences=rows))


def _machines_needed(run: RunConfig, config: PeerConfig) -> float:
    device, _ = choose_device("cuda" if config.device == "all" else config.device, config.threads)
    return machines_needed(run, config, device)


def _saves_machines(run: RunConfig, quantized: RunConfig, config: PeerConfig) -> bool:
    needed = _machines_needed(run, config)
    return needed > 1 and _machines_needed(quantized, config) < needed


def with_random_weights(run: RunConfig, given: Mapping[str, Any] | None = None) -> RunConfig:
    """Replace `model.source` by its config, so that the weights are drawn from the run's seed. `given`: the user's
    settings, by key. Raises SwarmError."""
    source = str(run.model.source)
    folder = Path(source).expanduser()
    has_own_tokenizer = run.tokenizer == source
    if not is_folder(source):
        try:
            folder = Path(hf_hub_download(source, "config.json", revision=run.model.revision)).parent
        except (OSError, ValueError) as error:
            raise hub_error(source, error) from None
        if has_own_tokenizer and not run.tokenizer_revision:
            run = replace(run, tokenizer_revision=folder.name)  # the cache names the folder after the commit
    elif has_own_tokenizer and read_tokenizer_files(source).keys() <= set(MODEL_FILES):
        raise ConfigError(
            f"there is no tokenizer in {source}",
            why="--from-scratch takes the architecture and the tokenizer from that folder",
            do="add --set tokenizer=bytes, or name a folder or a hub id in place of bytes. To have a tokenizer "
            "trained: swarm start new DATA --duration 8h",
        )
    config = fit_for_pretraining(read_config(folder), load_tokenizer(run), config_settings(given or {}))
    return replace(run, model=ModelConfig(config=config, from_scratch=True))


def with_trained_context(run: RunConfig, given: Mapping[str, Any]) -> RunConfig:
    """The run with a model that declares only the positions that its rows train."""
    assert run.model.config is not None
    config = with_context(run.model.config, run.train.sequence_length, config_settings(given))
    return replace(run, model=replace(run.model, config=config))


def row_limit(run: RunConfig, config: Any, needed: float, *, memory_bytes: int, sampled_at_once: int = 0) -> int:
    """The usual limit, doubled until a row has `needed` tokens, as far as the model allows and one peer can train all
    of it in `memory_bytes`. `sampled_at_once`: answers whose key-value cache takes memory as well."""
    highest = min(max_positions(config) or LONGEST_ROW, LONGEST_ROW)
    limit = min(USUAL_LIMIT, highest)
    while limit < min(needed, highest):
        longer = min(2 * limit, highest)
        if not _fits(run, longer, memory_bytes - sampled_at_once * longer * cache_values(config) * FP32_BYTES):
            break
        limit = longer
    return limit


def _fits(run: RunConfig, length: int, memory_bytes: int) -> bool:
    if memory_bytes <= 0:
        return False
    run = replace(run, train=replace(run.train, sequence_length=length, batch_sequences=1))
    on_gpu = total_gpu_bytes() > 0
    main_bytes = 2**60 if run.model.lora is None else total_bytes()  # a frozen base may be streamed
    machine = MachineMemory("", main_bytes, memory_bytes) if on_gpu else MachineMemory("", memory_bytes)
    planner = planner_of(run, on_gpu=on_gpu, main_bytes=machine.main_bytes, gpu_bytes=machine.gpu_bytes)
    needed = fewest_machines(planner, machine)
    return len(needed.holding_plans) == 1 and not needed.too_large
