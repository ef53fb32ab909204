"""Exports a run as a folder with tokenizer, run config and model card: the whole model in Hugging Face layout
(export/hf_folder.py), or its adapters alone in that of PEFT (model/adapters/peft_adapter.py)."""

import contextlib
import dataclasses
import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch
from transformers import PreTrainedTokenizerBase

from swarm.averaging.state.credit import mean_credit
from swarm.checkpoint.scores.scorecard import Scorecard, exported_scores
from swarm.config import RunConfig
from swarm.data.text.tokenizer import BYTES, trained_tokenizer
from swarm.export import export_settings, exported_tokenizer, model_card
from swarm.export.disk_space import check_disk_space
from swarm.export.export_privacy import is_private_model, may_quote_rows
from swarm.export.exported_run import run_files, run_id_of_export
from swarm.export.hf_folder import MAX_SHARD_BYTES, export, new_folder
from swarm.export.merged_weights import default_dtype, plain_weights
from swarm.export.other_programs import expect_tied_lm_head
from swarm.export.replaced_exports import keep_replaced
from swarm.home.run_store import RunStore
from swarm.home.saved_run import DISPOSABLE_MARKER
from swarm.host import operations
from swarm.host.program import default_home
from swarm.inference.global_weights import GlobalWeights, Say
from swarm.inference.prompt_format import prompt_format_of_run, separators_of_run
from swarm.inference.system_prompt import system_prompt_of, with_default_system
from swarm.inference.trained_template import with_trained_template
from swarm.model.adapters.peft_adapter import adapter_files
from swarm.model.architecture import checkpoint_config
from swarm.model.fragments import embedding_rows
from swarm.model.model_builder import CausalModel
from swarm.model.support.extras import open_extras
from swarm.model.weights.new_rows import further_token_tables
from swarm.model.wrappers import is_multimodal, lacks_causal_class
from swarm.ui.contributors import contributor_rows
from swarm.ui.scorecard_text import scorecard_markdown
from swarm.units import is_path

RANDOM_LOSS_SHARE = 0.95
"""A share of the loss of guessing uniformly. A model with more is untrained, whichever way its run was started"""


def export_run(
    found: GlobalWeights,
    out: Path,
    *,
    max_shard_bytes: int | None = None,
    dtype: torch.dtype | None = None,
    with_adapters: bool = True,
    card_samples: bool = False,
    say: Say = lambda text: None,
) -> None:
    """Write the run to the folder `out`, by default in its `default_dtype`. Without adapters it is the run's base.
    `card_samples`: the card also quotes rows of a private text.
    Raises ConfigError if `out` holds anything but an earlier export or the frozen base is not the run's, HomeError if
    it cannot be written."""
    run = found.run
    weights = plain_weights(found, with_adapters=with_adapters)
    dtype = dtype or default_dtype(found, weights.num_parameters)
    num_bytes = weights.num_parameters * dtype.itemsize
    check_disk_space((out, num_bytes))
    model = weights.model
    tokenizer = trained_tokenizer(run, base=found.base)
    extras = open_extras(run, found.base)
    limits = limits_elsewhere(run, model, is_tied=weights.is_tied)
    if extras.warning:
        say(extras.warning)
        limits.append(extras.warning)
    facts = dataclasses.replace(
        model_card_facts(
            found, model, tokenizer, has_towers=bool(extras.towers), limits=limits, card_samples=card_samples
        ),
        parameters=weights.num_parameters,
        dtype=str(dtype).removeprefix("torch."),
    )
    generation = dict(exported_tokenizer.generation_settings(run, found.base))
    prompt_format = prompt_format_of_run(run, tokenizer, embedding_rows(model))
    if prompt_format.is_chat and prompt_format.end_of_turn is not None:  # a base model's settings do not list it
        generation["eos_token_id"] = export_settings.stop_tokens(
            generation.get("eos_token_id"), prompt_format.end_of_turn
        )
    for separator in separators_of_run(run, tokenizer) - {tokenizer.eos_token_id}:
        generation["eos_token_id"] = export_settings.stop_tokens(generation.get("eos_token_id"), separator)
    with operations.track("writing the model", num_bytes, operations.WRITTEN):
        export(
            weights,
            _tokenizer(found, model),
            out,
            dtype=dtype,
            max_shard_bytes=max_shard_bytes or MAX_SHARD_BYTES,
            generation=generation,
            extras=extras,
            before_replacing=partial(_keep_earlier_export, say=say),
            is_private=is_private_model(found),
            more_files={
                **exported_tokenizer.vocabulary_files(run, found.base),
                **exported_scores(found.scorecard),
                **run_files(run),
                model_card.FILE: model_card.render_model_card(facts).encode(),
            },
        )


def export_adapter(
    found: GlobalWeights, out: Path, *, card_samples: bool = False, say: Say = lambda text: None
) -> None:
    """Write the adapters of the run to the folder `out`, for PEFT. Options and errors are those of `export_run`."""
    run = found.run
    lora = found.run.model.lora
    assert lora is not None
    tokenizer = _tokenizer(found, found.held.model)
    facts = model_card_facts(
        found, found.held.model, trained_tokenizer(run, base=found.base), is_adapter=True, card_samples=card_samples
    )
    if run.model.source is None:
        _keep_base_after_run(found)
        say(
            "the base model is not on the hub, so adapter_config.json has no base_model_name_or_path. Give PEFT a copy"
            " of that model, as the model card shows, or export without --adapter"
        )
    files = {
        **adapter_files(found.parameters(), run, frozen_rows=_new_frozen_rows(found)),
        **exported_scores(found.scorecard),
        **run_files(run),
        model_card.FILE: model_card.render_model_card(facts).encode(),
    }
    with new_folder(out, partial(_keep_earlier_export, say=say), is_private=is_private_model(found)) as folder:
        tokenizer.save_pretrained(folder)
        export_settings.for_use(folder, tokenizer, {})
        for name, content in files.items():
            (folder / name).write_bytes(content)


def _keep_base_after_run(found: GlobalWeights) -> None:
    """Delete the markers that would let `swarm runs delete` take the base. That needs no room on the disk."""
    store = found.store or RunStore.of((found.home or default_home()).expanduser(), found.run.run_id)
    in_base = [Path(found.base, DISPOSABLE_MARKER).expanduser()] if found.base is not None else []
    for marker in store.no_adapter_export.path, *in_base:
        with contextlib.suppress(OSError):  # nothing else can be deleted there either
            marker.unlink()


def _new_frozen_rows(found: GlobalWeights) -> dict[str, torch.Tensor]:
    """The new rows of the tables that have no trained ones. PEFT would otherwise draw them."""
    count = found.run.model.new_rows
    names = further_token_tables(found.held.model) if count else []
    if not names:
        return {}
    model = (found.held if found.is_loaded else found.initial_part((0, 1))).model
    return {name: model.get_parameter(f"{name}.weight")[-count:] for name in names}


def has_export(folder: Path) -> bool:
    return any(folder.expanduser().glob("*.safetensors"))


def _keep_earlier_export(folder: Path, *, say: Say) -> None:
    if has_export(folder):
        keep_replaced(folder, run_id_of_export(folder) or "unknown-run", say)


def model_card_facts(
    found: GlobalWeights,
    model: CausalModel,
    tokenizer: PreTrainedTokenizerBase,
    *,
    is_adapter: bool = False,
    has_towers: bool = False,
    limits: Sequence[str] = (),
    card_samples: bool = False,
) -> model_card.ModelCardFacts:
    run = found.run
    prompt_format = prompt_format_of_run(found.run, tokenizer, embedding_rows(model))
    card = found.scorecard or Scorecard()
    is_chat = card.samples[0].is_chat if card.samples else prompt_format.is_chat
    if card.samples and not card_samples and (card.own_rows or not may_quote_rows(found)):
        card = card.model_copy(update={"samples": []})
    original_loss = next((one.before for one in card.scores if one.name == "loss"), None)
    if original_loss and original_loss > RANDOM_LOSS_SHARE * math.log(len(tokenizer)):
        card = card.model_copy(update={"samples": [one.model_copy(update={"before": None}) for one in card.samples]})
    contributors = [one.model_dump() for one in card.contributors] or contributor_rows(
        mean_credit([state.credit for state in found.states]), found.chosen_names
    )
    names = {row["peer_id"]: row["name"] for row in contributors} | dict(found.chosen_names)
    unconfirmed = contributor_rows(mean_credit([state.control.agreement.unconfirmed for state in found.states]), names)
    weights = found.parameters().values() if is_adapter else model.parameters()
    amended = found.states[0].control.changes.applied_to(run)
    sources = model_card.trained_part(amended, found.tokens).named_sources()
    config = checkpoint_config(run)
    return model_card.ModelCardFacts(
        run,
        parameters=sum(tensor.numel() for tensor in weights),
        tokens=found.tokens,
        phases=[(phase.tokens, phase.objective, phase.mixture) for phase in amended.all_phases()],
        tips=[(state.version, state.tokens, state.digest) for state in found.states],
        names=found.names,
        contributors=[(row["name"] if row["peer_id"] else None, row["tokens"]) for row in contributors],
        has_bidirectional_prompt=prompt_format.has_bidirectional_prompt,
        leading_ids=prompt_format.leading_ids,
        datasets=[source.hub for source in sources.values() if source.hub and not is_path(source.hub)],
        is_multimodal=is_multimodal(config),
        needs_wrapper=lacks_causal_class(config) and (is_adapter or has_towers),
        is_adapter=is_adapter,
        limits=limits,
        amendments=found.states[0].control.described_amendments(),
        results=scorecard_markdown(card),
        example_prompt=card.samples[0].prompt if card.samples else "",
        is_chat=is_chat,
        provenance=found.provenance,
        unconfirmed=[(row["name"], row["tokens"]) for row in unconfirmed],
    )


def limits_elsewhere(run: RunConfig, model: CausalModel, *, is_tied: bool) -> list[str]:
    """What programs other than transformers cannot do with this model, or would silently get wrong."""
    found = []
    family = str(model.config.model_type)
    if run.tokenizer == BYTES and not exported_tokenizer.is_gguf_byte_model(
        run, model_type=family, rows=embedding_rows(model)
    ):
        found.append(
            "llama.cpp cannot convert it to GGUF: its converter knows byte tokens only in Llama and Mistral models with"
            " a `vocab_size` of 257."
        )
    if expect_tied_lm_head(model.config) and not is_tied:
        found.append(
            "Its LM head is not tied to the embedding. llama.cpp and vLLM expect tied weights in Gemma models and"
            " those of Cohere, and ignore the trained LM head. Use transformers."
        )
    return found


def _tokenizer(found: GlobalWeights, model: CausalModel) -> PreTrainedTokenizerBase:
    tokenizer = exported_tokenizer.exported_tokenizer(
        found.run, model_type=str(model.config.model_type), rows=embedding_rows(model), base=found.base
    )
    return with_default_system(with_trained_template(tokenizer, found), system_prompt_of(found.run, found.files))
