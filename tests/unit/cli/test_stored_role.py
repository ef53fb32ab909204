"""A resumed peer keeps its role until the user names another one."""

import pytest

from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.peer.options.peer_options import parse_peer_config, peer_arguments
from swarm.peer.options.stored_role import store_role
from tests.unit.cli.test_runs_command import FIRST, SECOND


@pytest.mark.parametrize(
    ("words", "role"),
    [
        ([], "rendezvous"),
        (["--role", "trainer"], "trainer"),
        (["--new-swarm"], "trainer"),
        (["--run-id", FIRST.run_id], "trainer"),
    ],
)
def test_the_role_belongs_to_the_resumed_run_and_survives_a_restart(tmp_path, words, role):
    with Home.open(tmp_path) as home:
        for run, stored in ((FIRST, "rendezvous"), (FIRST, "trainer"), (SECOND, "rendezvous")):
            store_role(RunStore(save_run(run, home)), stored)
    config = parse_peer_config([*words, "--home", str(tmp_path)], {})
    assert config.role == parse_peer_config(peer_arguments(config), {}).role == role
