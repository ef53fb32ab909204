"""A run from `--model` and `--data`: its run file in the home folder."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.config import PeerConfig, RunConfig
from swarm.events import Check
from swarm.host.home import Home, atomic_write
from swarm.new_run.chosen_text import choose_text, with_tilde
from swarm.units import format_count

if TYPE_CHECKING:
    from swarm.data.text_size import TextSize

RUN_FILES = "run-files"
"""in the home folder"""


def write_run_file(config: PeerConfig, home: Home, emit: Callable[[Check], object]) -> PeerConfig:
    """Choose the settings of the run, and write them into the home folder. Returns the config of a peer that starts
    from that file. Raises ConfigError for a model or text that cannot be used."""
    assert config.data is not None, "parse_peer_config asks for it"
    emit(Check("files", choose_text(config.data).summary, 0.0))  # at once: what follows takes seconds
    began = time.monotonic()
    run, size = run_from_model(config)
    from swarm.new_run.commented_yaml import commented_yaml
    from swarm.new_run.settings import with_first_settings, with_usual_embeddings, without_whitening

    def text_of(run: RunConfig, path: Path) -> str:
        return commented_yaml(run, size, file=with_tilde(str(path)))

    folder = home.path / RUN_FILES
    folder.mkdir(exist_ok=True)
    files = list(folder.glob(f"{run.name}*.yaml"))

    def is_kept(run: RunConfig) -> bool:
        return any(path.read_bytes() == text_of(run, path).encode() for path in files)

    if files:  # after an update, the same line resumes the same run
        whitened = [run, with_usual_embeddings(run)] if run.averaging.whiten else []
        older = without_whitening(run) if config.expected_peers or config.expected_upload else with_first_settings(run)
        run = next(filter(is_kept, [*whitened, older]), run)
    file = keep_text(folder, run.name, lambda path: text_of(run, path))
    passes = f"{run.train.total_tokens / max(1, size.tokens):.2g} times your text"
    said = f"{with_tilde(str(file))}: {format_count(run.train.total_tokens)} tokens, {passes}"
    emit(Check("run file", said, round(time.monotonic() - began, 1)))
    return dataclasses.replace(config.without_model(), run=str(file), data=None)


def run_from_model(config: PeerConfig) -> tuple[RunConfig, TextSize]:
    """The run that `config` asks for with its model and text, and how much text that is. Raises ConfigError."""
    # not at the top, since it imports torch
    from swarm.new_run.settings import USUAL_SWARM, WHITENING_PEERS, ExpectedSwarm, choose_settings, with_whitening

    assert config.model is not None and config.data is not None, "parse_peer_config asks for them"
    folder = Path(config.model).expanduser()  # with its whole path, so that the file means the same from everywhere
    model = with_tilde(str(folder.absolute())) if folder.is_dir() else config.model
    expected = ExpectedSwarm(
        config.expected_peers or USUAL_SWARM.peers, config.expected_upload or USUAL_SWARM.upload_bytes_per_s
    )
    run, size = choose_settings(choose_text(config.data), model, lora=config.lora, chat=config.chat, expected=expected)
    whitens = (config.expected_peers or 0) >= WHITENING_PEERS and not config.lora  # adapters gain nothing from it
    return with_whitening(run, peers=expected.peers) if whitens else run, size


def keep_text(folder: Path, name: str, text: Callable[[Path], str]) -> Path:
    """Write `text(path)` into a file of this folder, unless it is there already. Files with another text, which
    somebody may have changed, are left as they are: the new one then gets a number."""
    number = 1
    while True:
        path = folder / (f"{name}.yaml" if number == 1 else f"{name}-{number}.yaml")
        content = text(path).encode()
        if not path.exists():
            atomic_write(path, content)
        if path.read_bytes() == content:
            return path
        number += 1
