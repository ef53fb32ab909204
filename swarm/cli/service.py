"""swarm service: start your peer automatically when you log in, and restart it if it fails.

    swarm service install --hours 22:00-07:00
    swarm service remove

Join or start a run manually first: the service resumes it. If you follow a group, the service follows it. Further
options are those of swarm peer. It is a user unit of systemd on Linux, and a launch agent on macOS.
"""

import argparse
import dataclasses
import os
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host.own_process import own_process
from swarm.host.program import CommandParser, guarded, runnable
from swarm.host.system import refuse_on_windows
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.options.peer_options import parse_peer_config, peer_arguments
from swarm.peer.rendezvous import is_rendezvous_without_run
from swarm.peer.supervision.restart import resume_config
from swarm.peer.supervision.service_files import passed_variables, service_notes, service_of
from swarm.ui.log_file import LOG_FILE
lazy from swarm.groups.following import check_follow_options, load_following
lazy from swarm.private_data.hours_check import hours_note


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    refuse_on_windows("swarm service", why="it needs systemd or launchd", instead="run swarm start --restart")
    config = parse_peer_config(options.options, os.environ)
    folder = Path(config.home).expanduser().absolute()
    service = service_of(folder, sys.platform)
    if options.action == "remove":
        print(f"removed {service.file}; the home folder stays" if service.remove() else f"{folder} has no service")
        return 0
    if config.new_swarm or config.initial_peers:
        raise ConfigError(
            "a service resumes a run, and does not start or join one",
            why="you would not see its errors",
            do="give these options to swarm peer once, end it with Ctrl+C, then install the service without them",
        )
    following = load_following(folder) if config.run_id is None else None
    if following is not None:
        check_follow_options(config)
        if config.mdns == "auto":
            config = dataclasses.replace(config, mdns=following.consent.options.get("mdns", "auto"))
    elif not is_rendezvous_without_run(config):
        saved_run(Home.open(folder, exclusive=False), config.run_id)
    if not service.file.exists():
        Home.open(folder).close()  # raises if a peer is running there, since the service could not start
    waits = "yes" if config.wait_for_owner == "auto" and config.role == "trainer" else config.wait_for_owner
    config = dataclasses.replace(resume_config(config), home=str(folder), wait_for_owner=waits)
    arguments = peer_arguments(with_mdns_choice(config, is_service=True))
    command = "follow" if following else "peer"
    service.install(own_process("-m", "swarm", command, arguments=arguments, environ=passed_variables()), Path.cwd())
    print(
        runnable(
            f"installed and started {service.file}\nswarm status shows what it does; its log is {folder / LOG_FILE}"
        )
    )
    for note in filter(None, [*service_notes(sys.platform), hours_note(config)]):
        print(textwrap.fill(runnable(note), 79, break_on_hyphens=False, break_long_words=False))
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("service", __doc__)
    parser.add_argument("action", choices=("install", "remove"), help="installing again replaces the options")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="options of swarm peer, such as --home DIR")
    return parser
