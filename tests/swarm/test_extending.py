"""The recipes of docs/contributing.md, applied to a copy of the package."""

import json
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import yaml

from swarm.config.objectives import OBJECTIVE_SPECS
from swarm.launch.settings import choose_rate
from swarm.model.objectives import training_loss
from tests.manual import code_blocks
from tests.unit.post_training.support import save_model, write_rows

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.usefixtures("warm_python")


def recipe(heading):
    return code_blocks("contributing.md", f"### {heading}", "python")


@pytest.fixture
def package(tmp_path):
    shutil.copytree(ROOT / "peers", tmp_path / "peers")
    return shutil.copytree(ROOT / "swarm", tmp_path / "swarm")


def python(package, *arguments):
    return subprocess.run(
        [sys.executable, *map(str, arguments)],
        cwd=package.parent,
        input="",
        capture_output=True,
        text=True,
        timeout=600,
    )


@pytest.mark.parametrize("spec", OBJECTIVE_SPECS.values(), ids=OBJECTIVE_SPECS)
def test_each_objective_names_a_loss_of_its_kind(spec):
    loss = getattr(training_loss, spec.loss)
    assert loss.has_reference == spec.needs_reference
    assert issubclass(loss, training_loss.PairLoss) == spec.compares_pairs


@pytest.mark.nightly
def test_ipo_takes_two_files_and_is_trained_validated_and_scored(package, tmp_path):
    files = package / "model/objectives/training_loss.py", package / "config/objectives.py"
    for file, code in zip(files, recipe("An objective"), strict=True):
        file.write_text(file.read_text() + code)
    rows = [{"prompt": f"Is {number} fine?", "chosen": "Yes", "rejected": "No"} for number in range(200)]
    model, data = save_model(tmp_path / "model"), write_rows(tmp_path / "rows.jsonl", rows)
    options = "--set objective=ipo --set beta=0.2 --epochs 1 --no-share-text --home home --ui json --threads 1"
    done = python(package, "-m", "swarm", "start", model, data, *options.split(), "--listen", "/ip4/127.0.0.1/tcp/0")
    assert done.returncode == 0, done.stdout + done.stderr

    events = [json.loads(line) for line in done.stdout.splitlines()]
    first, *_, last = (event for event in events if event["event"] == "validation")
    assert first["loss"] == pytest.approx((0.5 / 0.2) ** 2, abs=0.01), "IPO's loss at a margin of 0; DPO's is 0.693"
    assert last["loss"] < first["loss"] - 0.5 and last["right"] == last["questions"] > 0
    (card,) = (event["result"] for event in events if event["event"] == "complete")
    assert any("pairs" in score["name"] and score["before"] is not None for score in card["scores"])

    (run_file,) = (tmp_path / "home/run-files").glob("*.yaml")
    run = yaml.safe_load(run_file.read_text())
    rate = choose_rate(layers=2, width=32, lora=True)
    assert float(run["train"]["learning_rate"]) == pytest.approx(0.05 * rate, rel=0.05)
    del run["model"]["lora"]
    run_file.write_text(yaml.safe_dump(run))
    refused = python(package, "-m", "swarm", "peer", "--new-swarm", "--run", run_file, "--home", "other", "--check")
    assert "the objective ipo needs model.lora" in refused.stderr


USES_OF_CLIP = """
import pytest, swarm
from swarm.cli import start
from swarm.config import load_run
from swarm.errors import ConfigError
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.peer.options.peer_options import make_parser, parse_peer_config, peer_arguments

for parser in (make_parser(), start.make_parser()):
    assert "--clip NORM largest norm of a gradient" in " ".join(parser.format_help().split())
new = "--new-swarm --model model --data rows.jsonl --lora".split()
config = parse_peer_config([*new, "--clip", "3"], {})
assert config == parse_peer_config(new, {"SWARM_CLIP": "3"}) == parse_peer_config(peer_arguments(config), {})
with pytest.raises(ConfigError, match="^clip must be over 0 and at most 100"):
    swarm.start("model", "rows.jsonl", clip=101)
with pytest.raises(ConfigError, match="decided by the swarm .train.clip_norm"):
    parse_peer_config(["--clip", "3"], {})
with Home.open("home") as home:
    files = [write_run_file(parse_peer_config([*new, "--clip", norm], {}), home, print).run for norm in "343"]
assert [load_run(file).train.clip_norm for file in files] == [3, 4, 3] and files[0] == files[2]
"""


@pytest.mark.nightly
def test_an_option_takes_one_declaration(package, tmp_path):
    (declaration,) = recipe("An option")
    file, after_fields = package / "config/peer.py", "    def without_model"
    file.write_text(file.read_text().replace(after_fields, textwrap.indent(declaration, "    ") + after_fields))
    save_model(tmp_path / "model")
    write_rows(tmp_path / "rows.jsonl", [{"text": f"Line {number}."} for number in range(200)])
    done = python(package, "-c", USES_OF_CLIP)
    assert done.returncode == 0, done.stderr
