#!/usr/bin/env python3
"""What works with which model family: tries every causal LM that transformers has, in a tiny config.

    scripts/families.py                     writes scripts/families.json and docs/reference/model-families.md
    scripts/families.py NAME ...            tries some, and says why something does not work
    scripts/families.py --update NAME ...   also writes the results of these
    scripts/families.py --published [NAME ...]
                                            the same for published configs, with real peers

scripts/family_trials.py has the trials of full training, LoRA, chats, stages and export, and needs PEFT. Those of
published configs are in scripts/published_trials.py. The checks here find out what a family computes under a mask.
It works if three chained stages give the logits and gradients of the whole model to the last bit, and so does one stage
that is entered and left at the same blocks. With a prefix: also under a 4D mask that lets the first tokens see each
other. Packed: with masks and positions of segments, each is computed as it would be alone.
"""

import argparse
import copy
import itertools
import json
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any

import published_configs

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "scripts" / "families.json"
PAGE = ROOT / "docs" / "reference" / "model-families.md"

BLOCKS = 4
EDGES = (0, 1, 3, 4)
LENGTH, BATCH, PREFIX = 9, 2, 4
PACKED = (((0, 4), (2, 5)), ((3, 6), (1, 3)))
SUPPORT = {
    "packed": "works",
    "prefix": "works, not packed",
    "causal": "works, not with a prefix",
    "none": "does not work",
}
"""what a family supports, as in families.json -> what is printed; each includes those after it"""
TRIALS, UNTRIED = ("full", "lora", "chats", "stages", "export"), "untried"
PUBLISHED_TRIALS = ("whole", "offloaded", "stages", "peer")
MAX_PARAMETERS = 20_000_000
SIZES: dict[str, Any] = {
    **dict.fromkeys(("num_hidden_layers", "n_layer", "n_layers", "num_layers"), BLOCKS),
    **dict.fromkeys(("hidden_size", "n_embd", "d_model", "embedding_size"), 32),
    **dict.fromkeys(("num_attention_heads", "n_head", "n_heads", "num_heads"), 4),
    **dict.fromkeys(("num_key_value_heads", "num_kv_heads"), 2),
    **dict.fromkeys(("intermediate_size", "ffn_dim", "n_inner", "ffn_hidden_size"), 48),
    **dict.fromkeys(("max_position_embeddings", "n_positions", "max_seq_len", "n_ctx"), 64),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 4),
    **dict.fromkeys(
        (
            "attention_dropout",
            "embd_pdrop",
            "resid_pdrop",
            "attn_pdrop",
            "hidden_dropout",
            "dropout",
            "embed_dropout",
            "activation_dropout",
            "layerdrop",
            "hidden_dropout_prob",
            "attention_probs_dropout_prob",
            "classifier_dropout",
            "ffn_dropout",
        ),
        0.0,
    ),
    "vocab_size": 64,
    "head_dim": 8,
    "rotary_dim": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "word_embed_proj_dim": 32,
}
"""of whatever a config knows of this"""
LATENT = {
    "head_dim": ...,
    "num_key_value_heads": 4,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 8,
    "v_head_dim": 8,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "n_group": 1,
    "topk_group": 1,
}
"""multi-head latent attention"""
MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 8, "mamba_d_state": 16, "mamba_chunk_size": 4}
PER_LAYER = {"vocab_size_per_layer_input": 264, "hidden_size_per_layer_input": 8, "num_kv_shared_layers": 0}
MORE: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "youtu", "axk1", "glm4_moe_lite"), LATENT),
    **{
        name: {
            "linear_num_key_heads": 2,
            "linear_num_value_heads": 2,
            "linear_key_head_dim": 8,
            "linear_value_head_dim": 8,
        }
        for name in ("qwen3_5", "qwen3_5_text", "qwen3_5_moe", "qwen3_5_moe_text", "qwen3_next")
    },
    **dict.fromkeys(("gemma3n", "gemma3n_text"), PER_LAYER),
    **dict.fromkeys(("gemma4", "gemma4_text"), PER_LAYER | {"global_head_dim": 8}),
    "bamba": {**MAMBA, "attn_layer_indices": [1, 3]},
    "dots1": {"n_shared_experts": 1},
    "granitemoehybrid": {**MAMBA, "layer_types": ["mamba", "attention"] * 2},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"] * 2, "num_dense_layers": 1},
    "mamba2": {"num_heads": 8, "n_groups": 1, "state_size": 16, "chunk_size": 4},
    "minicpm3": LATENT,
    "falcon": {"head_dim": ...},
    "falcon_h1": {"mamba_d_ssm": 64, "mamba_n_heads": 8, "mamba_d_state": 16, "mamba_chunk_size": 4},
    "gpt_neo": {"attention_types": [[["global", "local"], 2]]},
    "kimi_linear": {**LATENT, "linear_num_heads": 4, "linear_head_dim": 8},
    "nemotron_h": {"mamba_num_heads": 8, "mamba_head_dim": 8, "ssm_state_size": 16, "chunk_size": 4},
}
"""where that is not enough, or is not small (some take 20 s as they come); `...`: not this one"""
PUBLISHED = {"lfm2": {"layer_types": ["conv", "full_attention"] * 2}}
"""for the trials: the layers of a family's published models, where its default config has only attention"""
TOWER = {
    **dict.fromkeys(("num_hidden_layers", "depth"), 1),
    **dict.fromkeys(("num_attention_heads", "num_heads"), 2),
    **dict.fromkeys(("hidden_size", "intermediate_size", "image_size", "num_position_embeddings"), 16),
    "patch_size": 4,
    "out_hidden_size": 32,
    "num_key_value_heads": 2,
}
"""the same for vision and audio towers"""


def names() -> list[str]:
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    return sorted({config.model_type for config in MODEL_FOR_CAUSAL_LM_MAPPING})


def has_key(config: Any, key: str) -> bool:
    """`hasattr` raises for a key whose value differs between layers."""
    return key in vars(config) or hasattr(config, key)


def make(name: str, *, device: str = "cpu", **changes: Any) -> Any:
    """A tiny model of a family, with random weights, in eval mode. Raises whatever transformers raises."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    defaults = AutoConfig.for_model(name)
    text = defaults.get_text_config()
    sizes = {key: value for key, value in SIZES.items() if has_key(text, key)}
    sizes |= {**MORE.get(name, {}), **changes}
    config = type(text)(**{key: value for key, value in sizes.items() if value is not ...})
    config.is_decoder = True
    with torch.device("meta"):
        size = sum(parameter.numel() for parameter in AutoModelForCausalLM.from_config(config).parameters())
    assert size < MAX_PARAMETERS, f"{size:,} parameters: its config has sizes by names of its own"
    torch.manual_seed(0)
    with torch.device(device):
        model = AutoModelForCausalLM.from_config(config, attn_implementation="eager", dtype=torch.float32)
    return model.train(False)


def make_checkpoint(name: str, **changes: Any) -> Any:
    """The same as `make`, but with its towers if the family is multimodal."""
    import torch
    from transformers import AutoConfig, AutoModelForImageTextToText

    defaults, model = AutoConfig.for_model(name), make(name, **changes)
    if defaults.get_text_config() is defaults:
        return model
    towers = {
        key: type(tower)(**{size: value for size, value in TOWER.items() if hasattr(tower, size)})
        for key in defaults.sub_configs
        if key != "text_config" and (tower := getattr(defaults, key)) is not None
    }
    config = type(defaults)(text_config=model.config.to_dict(), **towers)
    with torch.device("meta"):
        size = sum(parameter.numel() for parameter in AutoModelForImageTextToText.from_config(config).parameters())
    assert size < MAX_PARAMETERS, f"{size:,} parameters: its towers have sizes by names of their own"
    return AutoModelForImageTextToText.from_config(config, dtype=torch.float32).train(False)


def compare(name: str, edges: tuple[int, ...], *, prefix: int = 0) -> None:
    """Raises AssertionError, or whatever else goes wrong, unless chained stages with these edges are the whole model.

    Twice: cut there, each working on values that know nothing of the one before, as at another peer; and (causal only,
    since some families take their time) as one stage that holds all blocks and is entered and left there."""
    import torch

    from swarm.model.stage import Stage
    from swarm.model.tensors import untie

    whole = make(name)
    untie(whole)
    spans = list(itertools.pairwise(edges))
    generator = torch.Generator().manual_seed(1)
    ids = torch.randint(3, SIZES["vocab_size"], (BATCH, LENGTH), generator=generator)
    mask = prefix_mask(prefix) if prefix else None
    cut = [Stage(copy.deepcopy(whole), start, end) for start, end in spans]
    all_blocks = Stage(copy.deepcopy(whole), 0, BLOCKS)
    logits = whole(input_ids=ids, attention_mask=mask, use_cache=False).logits
    if prefix:
        causal = whole(input_ids=ids, use_cache=False).logits
        assert not torch.equal(causal[:, :prefix], logits[:, :prefix]), "the model does not heed the mask"
    loss_of(logits, ids).backward()
    wanted = dict(whole.named_parameters())

    for stages in (cut,) if prefix else (cut, [all_blocks] * len(spans)):
        values = chain(list(zip(stages, spans, strict=True)), ids, mask)
        assert torch.equal(values, logits), f"logits differ by up to {float((values - logits).abs().max()):.2g}"
        held = [(key, parameter) for stage in dict.fromkeys(stages) for key, parameter in stage.held()]
        assert sorted(key for key, _ in held) == sorted(wanted), "a parameter is in no stage, or in two"
        for key, parameter in held:
            gradient = wanted[key].grad
            if gradient is None:
                assert parameter.grad is None or not parameter.grad.any(), f"a gradient of {key} from nowhere"
            else:
                assert parameter.grad is not None and torch.equal(parameter.grad, gradient), f"gradient of {key}"


def chain(steps: list[tuple[Any, tuple[int, int]]], ids: Any, mask: Any = None) -> Any:
    """Forward and backward through stages, each for the blocks beside it. Returns the logits."""
    entered: list[Any] = []
    left: list[Any] = []
    values = ids
    for stage, (start, end) in steps:
        if start > 0:
            values = values.detach().requires_grad_()
            entered.append(values)
        values = stage(values, start=start, end=end, attention_mask=mask)
        left.append(values)
    loss_of(values, ids).backward()
    for before, after in zip(reversed(left[:-1]), reversed(entered), strict=True):
        before.backward(after.grad)
    return values


def check_packed(name: str) -> None:
    """Raises AssertionError, or whatever else goes wrong, unless segments of a row are computed as each alone."""
    import torch

    from swarm.model.compute.segment_attention import model_inputs

    model = make(name)
    ids = torch.randint(3, SIZES["vocab_size"], (len(PACKED), LENGTH), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        packed = model(input_ids=ids, **model_inputs(model, PACKED), use_cache=False).logits
        for number, row in enumerate(PACKED):
            first = 0
            for prefix, length in row:
                part = ids[number : number + 1, first : first + length]
                alone = model(input_ids=part, **model_inputs(model, (((prefix, length),),)), use_cache=False).logits[0]
                off = float((packed[number, first : first + length] - alone).abs().max() / alone.abs().max())
                assert off < 1e-5, f"a segment is off by {off:.2g}"
                first += length


def prefix_mask(prefix: int) -> Any:
    """Additive, fp32 [batch, 1, length, length]: the first `prefix` tokens see each other, the rest is causal."""
    import torch

    sees = torch.ones(LENGTH, LENGTH, dtype=torch.bool).tril()
    sees[:, :prefix] = True
    return torch.where(sees, 0.0, torch.finfo(torch.float32).min).expand(BATCH, 1, LENGTH, LENGTH)


def loss_of(logits: Any, ids: Any) -> Any:
    import torch

    return torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())


def verdict(name: str) -> tuple[str, str]:
    """(what the family supports, one of `SUPPORT`; the error of the first check that it fails)"""
    checks = {
        "none": lambda: compare(name, EDGES),
        "causal": lambda: compare(name, EDGES, prefix=PREFIX),
        "prefix": lambda: check_packed(name),
    }
    for support, check in checks.items():
        try:
            check()
        except Exception as error:  # of any kind: it does not work
            return support, f"{type(error).__name__}: {error}"
    return "packed", ""


def failed_trials(name: str) -> dict[str, str]:
    """Trial -> its error, of those in `TRIALS` that the family fails; only `UNTRIED` if it has no tiny checkpoint."""
    import family_trials

    with tempfile.TemporaryDirectory() as folder:
        try:
            model = make_checkpoint(name, vocab_size=family_trials.VOCABULARY, **PUBLISHED.get(name, {}))
            trials = family_trials.Trials(model, Path(folder))
        except Exception as error:
            return {UNTRIED: f"{type(error).__name__}: {error}"}
        return _failures(trials, TRIALS)


def failed_published_trials(name: str, other_transformers: str | None = None) -> dict[str, str]:
    """The same for a published config, with `PUBLISHED_TRIALS`."""
    from published_trials import PublishedTrials

    with tempfile.TemporaryDirectory() as folder:
        options = {"is_full": name in published_configs.TRAINED_IN_FULL, "other_transformers": other_transformers}
        trials = PublishedTrials(published_configs.PUBLISHED[name], Path(folder), **options)
        return _failures(trials, PUBLISHED_TRIALS)


def _failures(trials: Any, names: tuple[str, ...]) -> dict[str, str]:
    failed = {}
    for trial in names:
        try:
            getattr(trials, trial)()
        except Exception as error:
            failed[trial] = f"{type(error).__name__}: {getattr(error, 'summary', error)}"
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="as in config.json's model_type (all)")
    parser.add_argument("--update", action="store_true", help="write the results of the named families")
    parser.add_argument("--published", action="store_true", help="try the configs of scripts/published_configs.py")
    parser.add_argument(
        "--transformers", metavar="DIR", help="with --published: a folder with another release, which reads the exports"
    )
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    import transformers
    from transformers.utils import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    results = {"failed": {}, "published": {}, **json.loads(RESULTS.read_text(encoding="utf-8"))}
    results["transformers"], is_written = transformers.__version__, options.update or not options.names
    for key in ("support", "failed"):
        results[key] = {name: results[key][name] for name in names() if name in results[key]}
    for name in options.names or (published_configs.PUBLISHED if options.published else names()):
        if options.published:
            failed = failed_published_trials(name, options.transformers)
            results["published"][name] = " ".join(failed)
            print(f"{name}: {len(PUBLISHED_TRIALS) - len(failed)} of {len(PUBLISHED_TRIALS)} trials", flush=True)
        else:
            (support, why), failed = verdict(name), failed_trials(name)
            results["support"][name], results["failed"][name] = support, " ".join(failed)
            print(f"{name}: {SUPPORT[support]}" + (f" ({' '.join(why.split())[:160]})" if why else ""), flush=True)
        for trial, error in failed.items():
            print(f"  {trial}: {' '.join(error.split())[:200]}", flush=True)
        if is_written:  # after each, so that --update can finish what was interrupted
            RESULTS.write_text(json.dumps(results, indent=1, sort_keys=True) + "\n", encoding="utf-8")
            PAGE.write_text(page(results), encoding="utf-8")
    if is_written:
        print(f"written to {RESULTS.relative_to(ROOT)} and {PAGE.relative_to(ROOT)}")
    return 0


def page(results: dict[str, Any]) -> str:
    """The page of the manual."""
    failed = {name: trials.split() for name, trials in sorted(results["failed"].items())}
    listed = [name for name, trials in failed.items() if not {UNTRIED, "full"} & set(trials)]
    family_of = {
        model: values["model_type"]
        for model, values in published_configs.PUBLISHED.items()
        if model in results["published"]
    }

    def outcome(name: str) -> str:
        is_packed = results["support"][name] == "packed" and name not in PUBLISHED
        cells = {trial: "no" if trial in failed[name] else "yes" for trial in TRIALS}
        if cells["chats"] == "yes" and not is_packed:
            cells["chats"] = "unpacked"
        return " | ".join([*cells.values(), "yes" if is_packed else "no"])

    def published_row(model: str) -> str:
        cells = ("no" if trial in results["published"][model].split() else "yes" for trial in PUBLISHED_TRIALS)
        trained = "all weights" if model in published_configs.TRAINED_IN_FULL else "LoRA"
        return f"| {model} | `{family_of[model]}` | {' | '.join(cells)} | {trained} |"

    def named(trial: str) -> str:
        return ", ".join(f"`{name}`" for name, trials in failed.items() if trial in trials) or "none"

    by_outcome: dict[str, list[str]] = {}
    for name in listed:
        by_outcome.setdefault(outcome(name), []).append(f"`{name}`")
    rows = "\n".join(f"| {', '.join(by_outcome[cells])} | {cells} |" for cells in sorted(by_outcome, reverse=True))
    complete = sum(not failed[name] for name in listed)
    published_rows = "\n".join(map(published_row, family_of))
    return f"""# Model families

Look up your model by the `model_type` in its `config.json`. `scripts/families.py` writes this page.

## Published configs

These configs were tried with their real depth, multipliers, towers and storage format, in a narrow size and with random
weights (`--published`). Plain transformers in fp32 is the reference, and the tolerance is 1e-3.

| column | trial |
|---|---|
| whole, offloaded, stages | A training step on packed texts has the reference's logits, loss and gradients |
| peer | A real peer starts, validates, resumes and exports. The export has the loss that the peer reported |

A model whose layers share keys and values, as those of Gemma 4 E2B do, can be neither cut nor offloaded.

| model | `model_type` | whole | offloaded | stages | peer | the peer trained |
|---|---|---|---|---|---|---|
{published_rows}

## All families

The script tries the {len(failed)} causal language models of transformers \
{results["transformers"]} in a tiny default config, without real peers:
{len(listed)} can be trained, and {complete} pass all trials.

| column | trial, with a relative tolerance of 1e-4 in fp32 |
|---|---|
| full | The model has the logits of its checkpoint, and a step on all weights lowers the loss |
| LoRA | Adapters and token rows learn. PEFT and the merged export give the logits of the trained model |
| chats | Each chat of a row has the logits that it has alone. `unpacked`: the texts are computed separately |
| stages | Two stages, each read by itself, give the logits and the loss of the whole model |
| export | A peer without the model's folder exports the untrained run, with the logits and all values of its base |
| prefixes | The tokens of a prompt can see each other, which the objectives `prefix`, `ul2` and `ul2r` need |

A config can need more than its family's tiny one. With convolutional or linear-attention layers, or with a sliding
window shorter than a row, texts are unpacked and prefixes are refused. So each new run begins with a
[trial step](input-formats.md#models) of its own architecture.

| `model_type` | full | LoRA | chats | stages | export | prefixes |
|---|---|---|---|---|---|---|
{rows}

These fail the trial of full training: {named("full")}.

Not tried, because the script has no tiny config that works for them: {named(UNTRIED)}.
"""


if __name__ == "__main__":
    sys.exit(main())
