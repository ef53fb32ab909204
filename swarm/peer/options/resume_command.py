"""The command with which a user starts a peer again as it was: in the same run, with the same options."""

import dataclasses
import os
from typing import Any

from swarm.config import PeerConfig
from swarm.home.home import Home
from swarm.host.program import start_words
from swarm.host.system import shell_word
from swarm.peer.options.peer_options import peer_arguments
from swarm.peer.supervision.restart import FOLLOWING_VARIABLE, resume_config
from swarm.ui.ending import home_option

_PATH_OPTIONS = ("model", "data", "eval_data", "run", "base")


def resume_command(config: PeerConfig, home: Home, run_id: str | None = None) -> str:
    """`run_id`: of the run that the peer has joined. Until then, the home folder may have only other runs, so the
    command repeats the start."""
    if FOLLOWING_VARIABLE in os.environ:  # the follower remembers its options
        return start_words("follow") + home_option(home)
    if run_id is not None:
        config = dataclasses.replace(resume_config(config), run_id=run_id, ticket=None, alone=False)
    # the user may type it in another folder
    named = {key: getattr(config, key) or "" for key in _PATH_OPTIONS}
    paths: dict[str, Any] = {key: os.path.abspath(path) for key, path in named.items() if os.path.exists(path)}
    config = dataclasses.replace(config, **paths, home=str(home.path), ui=PeerConfig.ui)
    words = [shell_word(word) for word in peer_arguments(config) if not word.startswith("--home=")]
    return " ".join([start_words("peer") + home_option(home), *words])
