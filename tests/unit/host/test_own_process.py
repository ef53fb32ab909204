"""Secrets stay out of the process list, and no process of ours imports from the working directory."""

import json
import subprocess
import sys

import psutil
import pytest

from swarm.cli import serve
from swarm.config import PeerConfig
from swarm.host.environment import CHECKOUT
from swarm.host.own_process import ARGUMENTS_VARIABLE, own_process
from swarm.peer.options.peer_options import peer_process
from swarm.peer.supervision import every_gpu

SECRET = "marker-of-a-secret"


def test_a_child_gets_its_arguments_unchanged_and_does_not_pass_them_on():
    arguments = ["--ticket", SECRET, "", "two words", 'it\'s "$HOME"\n', r"C:\Users\é"]
    program = """if True:
        import json, os
        from swarm.host.own_process import take_arguments
        print(json.dumps([take_arguments("swarm"), list(os.environ)]))
    """
    process = own_process("-c", program, arguments=arguments)
    taken, variables = json.loads(subprocess.check_output(**process))
    assert taken == arguments and ARGUMENTS_VARIABLE not in variables and SECRET not in str(process["args"])


def test_a_peer_gets_its_options_privately_and_runs_no_file_of_the_working_directory(tmp_path):
    for name in ("secrets", "json", "swarm"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a file of the text has run')")
    process = peer_process(PeerConfig(ticket=SECRET, home=str(tmp_path)), {"SWARM_THREADS": "3"})
    assert SECRET not in str(process["args"])
    printed = subprocess.check_output([*process["args"], "--print-config"], env=process["env"], cwd=tmp_path, text=True)
    assert f'ticket: "{SECRET}"' in printed and "threads: 0" in printed


@pytest.mark.skipif(sys.platform == "win32", reason="a process cannot change its command line there")
@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "entry, words",
    [
        ("from swarm.__main__ import main; import swarm.cli.serve as m; m.main = wait", ["serve", "--api-key"]),
        ("from swarm.__main__ import main; import swarm.cli.join as m; m.main = wait", ["join"]),
        ("from swarm.peer import main; import swarm.peer as m; m._start = wait", ["--ticket"]),
        ("from swarm.host.program import start; main = lambda: start(wait)", ["--initial-peers"]),
    ],
)
def test_a_typed_secret_leaves_the_process_list(entry, words):
    program = f"wait = lambda arguments: input(arguments[-1] + '\\n'); {entry}; main()"
    command = [sys.executable, "-c", program, *words, SECRET]
    with psutil.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline().strip() == SECRET
        listed = process.cmdline()
        process.communicate("\n")
    assert listed and SECRET not in str(listed)


def test_only_these_modules_name_the_interpreter():
    """The others call `own_process`."""
    found = {file.name for file in (CHECKOUT / "swarm").rglob("*.py") if "[sys.executable" in file.read_text()}
    printing_advice, running_the_users_command = {"installation.py", "program.py"}, {"__main__.py"}
    assert found == {"own_process.py"} | printing_advice | running_the_users_command


def test_serve_takes_its_key_from_a_variable(monkeypatch):
    monkeypatch.setenv("SWARM_API_KEY", SECRET)
    parser = serve.make_parser()
    assert parser.parse_args([]).api_key == SECRET and SECRET not in parser.format_help()
    assert parser.parse_args(["--api-key", "typed"]).api_key == "typed"


def test_the_peers_of_further_gpus_listen_only_where_the_first_does(tmp_path):
    status = dict.fromkeys(["maddrs", "run_id", "data", "text_through_stages", "use_hub_login"])
    first = PeerConfig(listen=["/ip4/127.0.0.1/tcp/31337"])
    assert every_gpu._follower(first, status, tmp_path, "cuda:1").listen == ["/ip4/127.0.0.1/tcp/0"]
