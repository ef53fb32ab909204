"""Checks that need only the file system. They run before the large libraries are imported, which takes seconds."""

import re
from pathlib import Path

from swarm.config import PeerConfig, load_run
from swarm.data.files.listing import file_size, listing_once
from swarm.data.files.local_files import FilesBelow, LocalFiles, no_such_folder
from swarm.errors import ConfigError, did_you_mean
from swarm.host.libraries.installation import require
from swarm.host.presets import run_file
from swarm.launch.chosen_text import choose_data, choose_text
from swarm.launch.from_model import check_sharing_options
from swarm.launch.new_model.request import check_request, is_model_folder, is_new_model
from swarm.network.nat.relay_choice import require_iroh
from swarm.units import format_bytes, is_path

LITTLE_TEXT_BYTES = 20_000


@listing_once()
def check_early(config: PeerConfig) -> str:
    """Return a warning or "". Raises ConfigError for an invalid run file, and for missing files and folders."""
    require_iroh(config.relay)
    if config.open_port:
        require("miniupnpc", "--open-port")
    if config.model is not None:
        assert config.data is not None, "parse_peer_config asks for it"
        if not is_new_model(config.model):
            check_model_path(config.model)
        if config.eval_data is not None:
            choose_text(config.eval_data, all_files=config.all_files, option="--eval-data")
        text = choose_data(config)
        check_request(config, text)
        return warn_of_little_text(text.num_bytes)
    if config.data is not None and not Path(config.data).expanduser().exists():
        raise no_such_folder(Path(config.data))
    return warn_of_little_text(check_run_file(config)) if config.new_swarm else ""


def check_run_file(config: PeerConfig) -> int:
    """The size of the files that the run reads on this machine; 0 if it reads none. Raises ConfigError for a run file
    that cannot be used, or that names text which is not there."""
    file = run_file(config.run)
    run = load_run(file)
    span = config.fragment_span
    check_sharing_options(config, run, str(file))
    if config.role != "trainer" or (span is not None and span[0] > 0):
        return 0  # only peers with the first fragment read text
    files = LocalFiles() if config.data is None else FilesBelow(run, Path(config.data))
    local = [source for source in run.named_sources().values() if source.hub is None]
    try:
        found = {path for source in local for _, path in files.find(source.files, all_files=source.all_files)}
    except ConfigError as error:
        first = re.search(r"^# First (.+)$", file.read_text(encoding="utf-8", errors="replace"), re.MULTILINE)
        do = f"first {first[1]}" if first else error.do
        raise ConfigError(f"{file}: {error.what}", why=error.why, do=do) from None
    return sum(map(file_size, found))


def warn_of_little_text(num_bytes: int) -> str:
    """Return a warning if the files are too small for a model to generalize from."""
    if not 0 < num_bytes < LITTLE_TEXT_BYTES:
        return ""
    return (
        f"warning: {format_bytes(num_bytes)} is very little text: the model will memorise it, and learn little else. "
        "Start with a few 100 kB"
    )


def check_model_path(model: str) -> None:
    """Raise ConfigError for a folder that does not exist, or that has neither a model nor an adapter."""
    folder = Path(model).expanduser()
    if not folder.exists() and re.fullmatch(r"\w[\w./-]*:[\w.-]+", model):
        raise ConfigError(
            f"{model} is a name from Ollama",
            why="swarm trains a model's original weights, which Ollama does not keep",
            do="find the model on huggingface.co and give its id, such as HuggingFaceTB/SmolLM2-135M-Instruct",
        )
    if folder.is_file() and is_model_folder(folder.parent):
        raise ConfigError(f"{model} is a file", why="a model is a whole folder", do=f"name its folder: {folder.parent}")
    if is_path(model) and not folder.is_dir():
        beside = [path.name for path in folder.parent.iterdir()] if folder.parent.is_dir() else []
        raise ConfigError(
            f"there is no folder {model}",
            why="--model is a folder with a model, or its id on the Hugging Face hub",
            do=did_you_mean(folder.name, beside) or "check the path",
        )
    if folder.is_dir() and not is_model_folder(folder):
        raise ConfigError(
            f"there is no model in {model}",
            why="it has no config.json",
            do="name the folder that holds config.json and model.safetensors, or a PEFT adapter",
        )
