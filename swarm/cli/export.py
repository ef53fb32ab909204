"""swarm export: write a swarm's model as a plain Hugging Face folder, as a GGUF file, or into Ollama.

    swarm export my-model                               from your peer
    swarm export --ollama my-model                      for Ollama
    swarm export --gguf my-model.gguf                   for llama.cpp
    swarm export my-model --initial-peers /ip4/203...   from any swarm

From a home folder it takes the newest checkpoint, or the best one if the run is complete and has overfitted; the peer
may run or not. From a live swarm it downloads and checks the model as a newcomer does. If the original model is clearly
better, it writes nothing and exits with 1, unless you give --newest or --best.

AutoModelForCausalLM.from_pretrained("my-model") then loads it without swarm installed. Its model card (README.md) says
what it was trained on and how to use it.
"""

import argparse
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

lazy import torch
lazy from transformers import PreTrainedModel, PreTrainedTokenizerBase

from swarm.cli.export_gguf import GgufTargets, add_gguf_options, wants_gguf
from swarm.cli.model_options import add_checkpoint_options, chosen_checkpoint
from swarm.errors import ConfigError
from swarm.host.program import (
    CommandParser,
    add_join_timeout,
    default_home,
    guarded,
    import_quickly,
    print_wrapped,
)
from swarm.inference.model_target import enclosing_run_folder, home_with_run
lazy from swarm.config import RunConfig
lazy from swarm.data.files.local_files import LocalFiles
lazy from swarm.evaluation import held_out_evaluation
lazy from swarm.evaluation.offline import evaluation_report
lazy from swarm.export import run_export
lazy from swarm.export.hf_folder import check_replaceable
lazy from swarm.export.provenance import Provenance
lazy from swarm.host.hub.hub_client import prefer_cache
lazy from swarm.inference import global_weights
lazy from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler, text_to_ids
lazy from swarm.inference.global_weights import GlobalWeights
lazy from swarm.inference.local_model import LocalModel
lazy from swarm.inference.model_placement import in_fp32_if_possible
lazy from swarm.inference.opened_model import load_export, open_model, usual_format
lazy from swarm.inference.swarm_download import keeping_downloads
lazy from swarm.model.fragments import embedding_rows
lazy from swarm.model.loss import evaluating
lazy from swarm.units import parse_bytes, printable

say = print_wrapped
NO_HELD_OUT_LOSS = "the run holds out no text that has a loss; swarm evaluate --tasks scores answers"
SAMPLE_TOKENS = 160
SHARD = "5GB"
DTYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    if options.out is None and (options.evaluate or not wants_gguf(options)):
        parser.error("--evaluate needs FOLDER" if options.evaluate else "give FOLDER, --ollama NAME or --gguf")
    for name in ("converter", "quantize"):
        if getattr(options, name) is not None and not wants_gguf(options):
            parser.error(f"--{name} is for --gguf and --ollama")
    if options.out is None and (options.license or options.language or options.card_samples):
        parser.error("--license, --language and --card-samples are for the model card in FOLDER")
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    targets = GgufTargets(options) if wants_gguf(options) else None
    if options.adapter and options.evaluate:
        raise ConfigError(
            "--evaluate is for a whole model",
            why="adapters cannot run without their base model",
            do="leave out --adapter, or evaluate the home folder with swarm evaluate",
        )
    if options.adapter and options.dtype != "auto":
        raise ConfigError("--dtype is for a whole model", why="adapters are always in fp32", do="leave it out")
    if options.best and options.initial_peers:
        raise ConfigError(
            "--best is for a home folder",
            why="each peer chooses its best checkpoint on its own held-out text",
            do="leave out --initial-peers or --best",
        )
    if not options.initial_peers and enclosing_run_folder(options.home) is None:
        home_with_run(options.home, options.run_id)
    import_quickly(["swarm.export.run_export"])
    with prefer_cache(), keeping_downloads(options.out):
        return _export(options, targets)


def _may_replace(options: argparse.Namespace) -> bool:
    has_file = bool(options.gguf) and Path(options.gguf).expanduser().exists()
    return has_file or options.ollama is not None or (options.out is not None and run_export.has_export(options.out))


def _export(options: argparse.Namespace, targets: GgufTargets | None) -> int:
    Provenance().with_choices(options.license, options.language)  # a mistake is reported before any download
    if options.out is not None:
        check_replaceable(options.out.expanduser().resolve())
    which = chosen_checkpoint(options)
    if options.initial_peers:
        found = global_weights.from_swarm(
            options.initial_peers,
            run_id=options.run_id,
            base=options.base,
            say=say,
            join_timeout_s=options.join_timeout_s,
            with_base=not options.adapter,
            which=which,
        )
    else:
        found = global_weights.from_folder(
            options.home,
            run_id=options.run_id,
            base=options.base,
            with_base=not options.adapter,
            say=say,
            which=which,
        )
    if which == "auto":
        found.check_wanted(replaces=_may_replace(options))
    found = replace(found, provenance=found.provenance.with_choices(options.license, options.language))
    if targets is not None:
        targets.prepare(found, _torch_dtype(options.dtype))
    result = write(
        found,
        options.out,
        max_shard_bytes=options.max_shard_size,
        adapter=options.adapter,
        dtype=options.dtype,
        card_samples=options.card_samples,
    )
    if not options.json:
        what = f"{result['tokens']:,} tokens" + " (the best checkpoint)" * found.is_best
        print(f"{result['run_id']}: {what}" + (f", written to {result['folder']}" if result["folder"] else ""))
    if targets is not None:
        result |= targets.write()
    if options.evaluate:
        result |= evaluate_export(found.run, options.out, options.prompt, found.files)
        if not options.json:
            loss = result["held_out_loss"]
            print(NO_HELD_OUT_LOSS if loss is None else f"held-out loss {loss:.3f} nats per token")
            print("\n".join(quoted(options.prompt + result["sample"])))
    if options.json:
        print(json.dumps(result))
    return 1 if targets is not None and targets.is_wrong else 0


def write(
    found: GlobalWeights,
    out: Path | None,
    *,
    max_shard_bytes: int | None = None,
    adapter: bool = False,
    dtype: str = "auto",
    card_samples: bool = False,
) -> dict[str, Any]:
    """Write the model with these global weights, or only its adapters, to `out`; returns a summary. The other arguments
    are the options of these names. Raises ConfigError or HomeError."""
    if out is not None and adapter:
        run_export.export_adapter(found, out, card_samples=card_samples, say=say)
    elif out is not None:
        run_export.export_run(
            found, out, max_shard_bytes=max_shard_bytes, dtype=_torch_dtype(dtype), card_samples=card_samples, say=say
        )
    return {
        "run_id": found.run.run_id,
        "tokens": found.tokens,
        "versions": [state.version for state in found.states],
        "digests": [state.digest for state in found.states],
        "names": found.names,
        "is_best": found.is_best,
        "is_complete": found.is_complete,
        "folder": None if out is None else str(out.expanduser().resolve()),
    }


def _torch_dtype(name: str) -> torch.dtype | None:
    return None if name == "auto" else getattr(torch, DTYPES[name])


def evaluate_export(config: RunConfig, out: Path, prompt: str, files: LocalFiles | None = None) -> dict[str, Any]:
    """Loads the export as `swarm chat` does, and writes its held-out loss into its card."""
    with open_model(out, device="cpu", say=say) as opened:
        assert isinstance(opened.model, LocalModel)
        model = opened.model.module
        tokenizer = opened.tokenizer
    report = evaluate_held_out(config, model, tokenizer, files)
    evaluation_report.write_into_card(out, report)
    return {
        "held_out_loss": round(report["nats_per_token"], 4) if report["held_out"] else None,
        "held_out": report["held_out"],
        "sample": sample(model, tokenizer, prompt),
    }


def reload(folder: Path) -> tuple[PreTrainedModel, PreTrainedTokenizerBase]:
    """Load an export on the CPU with transformers alone, as any user would."""
    model, tokenizer = load_export(folder)
    return in_fp32_if_possible(model), tokenizer


def evaluate_held_out(
    config: RunConfig, model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, files: LocalFiles | None = None
) -> dict[str, Any]:
    """Loss on text that no peer of the run trains on. `files`: those of this machine that may be read (default:
    all)."""
    return held_out_evaluation.held_out_report(
        config, LocalModel(model), tokenizer, vocabulary=embedding_rows(model), files=files
    )


def sample(model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, prompt: str) -> str:
    ids = text_to_ids(tokenizer, prompt)
    prompt_format = usual_format(model, tokenizer)
    choose = make_token_sampler(prompt_format, temperature=0.8)
    with evaluating(model):
        tokens = generate_tokens(LocalModel(model), ids, prompt_format, choose=choose, max_tokens=SAMPLE_TOKENS)
        return ids_to_text(tokenizer, list(tokens))


def quoted(text: str) -> list[str]:
    """Lines for a terminal: the model's output is untrusted, so control characters are replaced."""
    return [f"  | {printable(line.expandtabs(), max_chars=110)}".rstrip() for line in text.rstrip().splitlines()]


def size(text: str) -> int:
    try:
        found = parse_bytes(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if found < 1:
        raise argparse.ArgumentTypeError("must be at least one byte")
    return found


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("export", __doc__)
    parser.add_argument(
        "out",
        nargs="?",
        type=Path,
        metavar="FOLDER",
        help="folder to write: a new one, an empty one, or an earlier export",
    )
    add_gguf_options(parser)
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--home",
        type=Path,
        default=default_home(),
        metavar="DIR",
        help="home folder of a running or stopped peer, or one of its checkpoints (~/.swarm)",
    )
    source.add_argument(
        "--initial-peers", nargs="+", metavar="MADDR", help="peers of a live swarm: from a join command"
    )
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_argument(
        "--base",
        metavar="DIR",
        help="folder with the frozen model of a run with adapters, if it is neither on the hub nor known to --home",
    )
    add_checkpoint_options(parser)
    parser.add_argument(
        "--adapter",
        action="store_true",
        help="write only the adapters of a run that trains adapters, for PEFT, vLLM or llama.cpp. If the run also"
        " trains rows of the embedding, only PEFT can load them",
    )
    parser.add_argument(
        "--dtype",
        choices=("auto", *DTYPES),
        default="auto",
        help="dtype of the weights; auto is fp32 up to a billion parameters, that of the original model above, and"
        " fp16 for GGUF and Ollama (auto)",
    )
    parser.add_argument("--license", metavar="ID", help="for the model card, such as mit (that of the original model)")
    parser.add_argument(
        "--language", metavar="CODES", help="for the model card, such as en,de (those of the original model)"
    )
    parser.add_argument(
        "--card-samples", action="store_true", help="quote held-out rows in the model card, even from a private text"
    )
    add_join_timeout(parser)
    parser.add_argument(
        "--max-shard-size",
        type=size,
        default=size(SHARD),
        metavar="SIZE",
        help=f"maximum size of a safetensors shard ({SHARD})",
    )
    parser.add_argument(
        "--evaluate",
        action="store_true",
        help="reload it, show held-out loss and a text sample, and put the loss into the card",
    )
    parser.add_argument("--prompt", default="The ", metavar="TEXT", help="the text that the sample continues")
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    return parser
