"""Flags, variables, config keys, defaults and run ids are those of the released program."""

import json
import re

import pytest
import yaml

from tests.compat.released import ROOT, run_in

PROGRAMS = (
    ("-m", "swarm.peer"),
    ("-m", "swarm.plan"),
    ("-m", "swarm.evaluate"),
    ("-m", "swarm.chat"),
    ("scripts/export.py",),
    ("scripts/monitor.py",),
    ("scripts/local_swarm.py",),
    ("scripts/quickstart.py",),
)
PEER = "/ip4/203.0.113.7/tcp/31337/p2p/12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
THIS_MACHINE = (
    "--home=/home/amber --name=amber --role=trainer --device=cpu --threads=3 --fragments=1:3 --weights=bf16 "
    "--optimizer-bits=8 --max-memory=6GB --max-upload=8mbit --base=/models/base --spare-disk=2GB --page=8080 --ui=json "
    "--listen=/ip4/0.0.0.0/tcp/4001 --announce=/ip4/203.0.113.7/tcp/4001 --no-introductions --verbose --restart "
    "--hours=22:00-07:00 --until-tokens=20M --join-timeout-s=2.5"
).split()
STARTING = [*THIS_MACHINE, "--new-swarm", "--run=run.yaml"]
JOINING = [*THIS_MACHINE, f"--initial-peers={PEER}", "--run-id=demo-0123456789ab"]
PRINT_CONFIGS = """
import contextlib, io, json, os, sys
from swarm.peer import main

def said(arguments, variables):
    os.environ |= variables
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.suppress(SystemExit):
        print("exit code", main([*arguments, "--print-config"]))
    for variable in variables:
        del os.environ[variable]
    return out.getvalue()

print(json.dumps([said(*call) for call in json.loads(sys.argv[1])]))
"""
RUN_IDS = """
import json, sys
from swarm.config import load_run
print(json.dumps({file: load_run(file).run_id for file in sys.argv[1:]}))
"""


def settings(folder, *calls):
    """Of each call, (arguments, variables): option -> (value, where it is from), as --print-config says."""
    return [
        {key: tuple(rest.rsplit("  # ", 1)) for key, rest in (line.split(": ", 1) for line in text.splitlines())}
        for text in json.loads(run_in(folder, "-c", PRINT_CONFIGS, json.dumps(calls)))
    ]


@pytest.mark.slow_repeats
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program[-1])
def test_every_released_flag_is_there(released, program):
    old, new = (
        set(re.findall(r"(?<![\w-])--?[a-z][a-z-]*", run_in(folder, *program, "--help"))) for folder in (released, ROOT)
    )
    assert "--help" in old
    assert not old - new, f"flags that {program[-1]} has lost"


@pytest.mark.slow
def test_flags_variables_and_config_keys_mean_the_same(released, tmp_path):
    calls = [([], {}), (STARTING, {}), (JOINING, {})]
    for number, asked in enumerate(settings(released, *calls)[1:]):
        given = {key: json.loads(value) for key, (value, source) in asked.items() if source == "flag"}
        assert len(given) == len(STARTING)
        file = tmp_path / f"{number}.yaml"
        file.write_text(yaml.safe_dump(given))
        variables = {
            f"SWARM_{key.upper().replace('-', '_')}": ",".join(value) if isinstance(value, list) else str(value)
            for key, value in given.items()
        }
        calls += [(["--config", str(file)], {}), ([], variables)]
    for (arguments, variables), old, new in zip(calls, settings(released, *calls), settings(ROOT, *calls), strict=True):
        changed = {key: (value, new.get(key)) for key, value in old.items() if new.get(key) != value}
        assert old and not changed, f"{arguments} {variables}: option: (released, now): {changed}"


def test_run_ids_are_the_same(released):
    files = sorted(map(str, released.glob("peers/runs/*.yaml")))
    old, new = (json.loads(run_in(folder, "-c", RUN_IDS, *files)) for folder in (released, ROOT))
    assert old == new and len(old) == len(files) > 0
