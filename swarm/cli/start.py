"""swarm start: fine-tune or pretrain a model on your data, in a private run that friends can join.

    swarm start HuggingFaceTB/SmolLM2-135M-Instruct chats.jsonl
    swarm start ./my-model notes/ --rank 8 --epochs 2
    swarm start new novels/ --duration 3d --friends 4
    swarm start EleutherAI/pythia-14m roneneldan/TinyStories --from-scratch
    swarm start EleutherAI/pythia-410m --recipe gpt-jt --duration 3d
    swarm start                 resume your last run

A fine-tune trains LoRA adapters. `new` makes a model and a tokenizer that suit your text and your time. Your text stays
on this machine unless you agree to share it. Ctrl+C stops the peer, and the same command resumes the run.
"""

import argparse
import contextlib
import dataclasses
import os
import shlex
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

from swarm.cli.final_raft import add_raft_option, checked_raft_source, score_complete_run, take_raft_option
from swarm.config import PeerConfig
from swarm.config.peer import MODEL_OPTIONS
from swarm.config.reader import load_yaml
from swarm.data.files.listing import end_listing, listing_once
from swarm.errors import ConfigError
from swarm.home.run_lookup import runs_of_file
from swarm.host.presets import run_file
from swarm.host.program import confirm, guarded, print_stderr, start_words
from swarm.inference.model_target import is_hub_id
from swarm.launch.chosen_text import choose_data, choose_text
from swarm.launch.early_checks import check_early
from swarm.launch.label_column import names_its_task, probe_table
from swarm.launch.moved_text import run_of_moved_text
from swarm.launch.new_model.request import is_model_folder, is_new_model
from swarm.launch.run_files import list_run_files, options_of
from swarm.peer.options.last_limits import with_last_limits
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.verbs import split_operands, verb_parser
lazy from swarm.peer.process import launch

THE_PILE = "hf://datasets/EleutherAI/the_pile_deduplicated"
_RARE = ("encoding", "recipe_form", "lora", "chat", "expected_upload")
_SHOWN = ("check", *(key for key in MODEL_OPTIONS if key not in _RARE), "share_text", "reward", "name", "home")
_OPPOSITES = {
    "--no-share-text": ("--share-text", "keep the text on this machine, without asking; friends bring their own"),
    "--full": ("--lora", "train all weights instead of LoRA adapters"),
    "--open": ("--private", "let anyone who has the address of a peer join"),
}


def main(argv: Sequence[str] | None = None) -> int:
    return guarded(lambda: _start(sys.argv[1:] if argv is None else argv))


def _start(arguments: Sequence[str]) -> int:
    raft, arguments = take_raft_option(arguments)
    with listing_once():
        config = start_config(arguments)
        raft = checked_raft_source(config, raft)
        code = launch(config)
    if code == 0 and raft is not None and not config.check:
        score_complete_run(config, raft)
    return code


def start_config(arguments: Sequence[str]) -> PeerConfig:
    """The config of the equivalent `swarm peer` command. May ask what to learn and share. Raises SwarmError."""
    operands, options = split_operands(arguments, make_parser(), expected=2)
    for flag, (opposite, _) in _OPPOSITES.items():
        if flag in options and opposite in options:
            raise ConfigError(f"{flag} cannot be used together with {opposite}", do="leave out one of the two")
    flags = {option.partition("=")[0] for option in options}
    words = [option for option in options if option not in _OPPOSITES]
    if not operands and not flags & {"--model", *_OPPOSITES}:
        return with_last_limits(parse_peer_config(words, os.environ, command="start"), arguments)
    missing = [flag for flag in ("--model", "--data") if flag not in flags]
    if "--model" in missing:
        _check_first_operand(operands)
    is_recipe = "--recipe" in flags or _config_file_has_recipe(words)
    if is_recipe and "--data" in missing and len(operands) == len(missing) - 1:
        operands.append(THE_PILE)
    if len(operands) != len(missing):
        raise ConfigError(
            "swarm start needs one model and one file or folder with data",
            why=f"got {textwrap.shorten(' '.join(operands), 200) or 'neither'}",
            do="swarm start MODEL DATA. For several files, name their folder, or put a pattern in quotes: 'texts/*.md'",
        )
    words += ["--new-swarm", *map("=".join, zip(missing, operands, strict=True))]
    if "--from-scratch" in flags or (is_recipe and "--lora" not in flags):
        flags.add("--full")
    words += [_OPPOSITES[flag][0] for flag in ("--full", "--open") if flag not in flags]
    config = parse_peer_config(words, os.environ, command="start")
    # these flags override SWARM_* variables and the config file
    config = dataclasses.replace(config, lora="--full" not in flags, private="--open" not in flags)
    if is_new_model(config.model):
        config = dataclasses.replace(config, from_scratch=True, lora="--lora" in flags)
    config = _ask_about_labels(config)
    shares = "--no-share-text" not in flags and (config.share_text or _agrees_to_share(config))
    return dataclasses.replace(config, share_text=shares)


def _config_file_has_recipe(words: Sequence[str]) -> bool:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config", nargs="?")
    file = parser.parse_known_args(words)[0].config
    with contextlib.suppress(ConfigError):  # the parser of all options reports it
        document = load_yaml(Path(file).expanduser()) if file else None
        return isinstance(document, dict) and bool(document.get("recipe"))
    return False


def _check_first_operand(operands: Sequence[str]) -> None:
    """Raises ConfigError if a preset, a run file or the data stands in the model's place."""
    if len(operands) == 1 and not os.path.isdir(operands[0]):
        presets = [file.stem for file in run_file(None).parent.glob("*.yaml")]
        if operands[0] in presets or operands[0].endswith((".yaml", ".yml")):
            raise ConfigError(
                f"{operands[0]} describes a whole run, and swarm start takes a model and data",
                do=f"{start_words('peer')} --new-swarm --run {shlex.quote(operands[0])}",
            )
    if len(operands) == 2 and not is_new_model(operands[0]):
        first, second = (Path(operand).expanduser() for operand in operands)
        is_data = first.exists() and not is_model_folder(first) and first.suffix not in (".gguf", ".safetensors")
        if is_data and (is_model_folder(second) or is_hub_id(second) or is_new_model(operands[1])):
            raise ConfigError(
                "the model comes first, and then the data", do=f"{start_words('start')} {shlex.join(operands[::-1])}"
            )


def _ask_about_labels(config: PeerConfig) -> PeerConfig:
    """The config with the columns that the user has chosen, now or for the run that this command resumes."""
    if names_its_task(config):
        return config
    try:
        text = choose_text(str(config.data), all_files=config.all_files)
    except ConfigError:  # the start reports it
        return config
    table = probe_table(config, text)
    if not table.remarks:
        return config
    files = list_run_files(Path(config.home).expanduser(), text.name)
    started = [dataclasses.replace(file.inputs.options, share_text=config.share_text) for file in files if file.inputs]
    if options_of(config, text) in started:
        return config
    for earlier in started:
        resumed = dataclasses.replace(config, text_field=earlier.text_field, prompt_field=earlier.prompt_field)
        # a stored run may have learned a column for which the reader gives no hint
        is_offered = earlier.text_field == table.answer if table.answer else repr(earlier.text_field) in table.remarks
        said_yes = is_offered and str(earlier.prompt_field).lower() == "text"
        said_no = (earlier.text_field, earlier.prompt_field) == (table.prompt, None)
        if (said_yes or said_no) and options_of(resumed, text) == earlier:
            return resumed
    if not table.answer or config.from_scratch or not (sys.stdin.isatty() and sys.stderr.isatty()):
        return config
    check_early(config)  # a wrong path should not wait for an answer
    question = f"Learn to answer {table.prompt!r} with {table.answer!r}? Otherwise that column is ignored."
    if _confirm_about_text(question, default=True):
        return dataclasses.replace(config, text_field=table.answer, prompt_field=table.prompt)
    return dataclasses.replace(config, text_field=table.prompt)


def _agrees_to_share(config: PeerConfig) -> bool:
    """The answer given for the run that this command resumes. For a new run, the user is asked."""
    if run_of_moved_text(config):
        return True
    check_early(config)  # a wrong path should not wait for an answer
    text = choose_data(config)
    if not text.paths:
        return False
    options = options_of(config, text)
    home = Path(config.home).expanduser()
    for file in reversed(list_run_files(home, text.name)):
        if file.inputs is not None and options.mean(dataclasses.replace(file.inputs.options, share_text=False)):
            if not file.inputs.options.share_text:
                return False
            if not file.has_other_text(text) or (not config.new_data and runs_of_file(file.path, home)):
                return True
            break  # the yes was for other text than a new run would share
    if config.check:
        return False
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        where = "is not shared" if config.text_through_stages else "stays on this machine"
        print_stderr(f"note: your text {where}, so friends need their own; --share-text sends them a copy")
        return False
    who = "the friends you invite" if config.private else "ANYONE who joins"
    files = text.summary + (", and the files of --eval-data" if config.eval_data else "")
    otherwise = "Otherwise they need text of their own, and sharing later takes a new run"
    print_stderr(textwrap.fill(f"To train on your text, friends need a copy of it: {files}. {otherwise}.", 79))
    return _confirm_about_text(f"Share it with {who}?")


def _confirm_about_text(question: str, *, default: bool = False) -> bool:
    end_listing()  # The user may edit the files before answering.
    return confirm(question, default=default)


def make_parser() -> argparse.ArgumentParser:
    parser = verb_parser("start", __doc__, _SHOWN)
    parser.usage = "%(prog)s [MODEL DATA] [options]"
    parser.add_argument("model_name", nargs="?", metavar="MODEL", help="folder or Hugging Face id of the model, or new")
    parser.add_argument("data_path", nargs="?", metavar="DATA", help="file, folder, pattern or hub data set")
    for flag, (_, text) in _OPPOSITES.items():
        parser.add_argument(flag, action="store_true", help=text)
    add_raft_option(parser)
    return parser
