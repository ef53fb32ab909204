"""The arguments of `swarm.start` and `swarm.join`, and the mistakes that are found before a peer starts."""

import subprocess
import sys

import pytest

import swarm
from swarm.api.keywords import keyword_arguments
from swarm.errors import ConfigError
from swarm.peer.options.peer_options import EXAMPLE_PEER, parse_peer_config
from swarm.peer.options.verbs import line_arguments

ADDRESS = f"/ip4/127.0.0.1/tcp/1{EXAMPLE_PEER}"


@pytest.mark.parametrize(
    "line",
    [
        ADDRESS,
        f"python -m swarm.peer --initial-peers {ADDRESS}",
        f"  swarm peer \u2014initial-peers {ADDRESS}\n",
        f"git clone https://example.org/swarm my-swarm; my-swarm/scripts/join all --initial-peers {ADDRESS}",
        f"git clone https://example.org/swarm my-swarm; my-swarm/scripts/install join --initial-peers {ADDRESS}",
    ],
)
def test_every_form_of_a_join_command_is_read(line):
    assert line_arguments(line) == ["--initial-peers", ADDRESS]


def test_an_invitation_keeps_its_ticket_and_name():
    config = parse_peer_config(line_arguments(f"swarm peer --initial-peers {ADDRESS} --ticket abc --name 'A B'"), {})
    assert (config.ticket, config.name) == ("abc", "A B")


@pytest.mark.parametrize("option", ["--data /", "--home=/tmp", "--config x.yaml", "-v"])
def test_join_command_cannot_choose_local_files(option):
    with pytest.raises(ConfigError, match="the line has the option"):
        line_arguments(f"swarm peer --initial-peers {ADDRESS} {option}")


@pytest.mark.parametrize("line", ["", "hello", "it's"])
def test_other_text_is_refused_as_a_join_command(line):
    with pytest.raises(ConfigError, match="not a join command"):
        swarm.join(line)


def test_keywords_mean_what_the_flags_mean(tmp_path):
    words = keyword_arguments(
        {
            "new_swarm": True,
            "model": tmp_path,
            "data": "-x",
            "lora": False,
            "name": None,
            "learning_rate": 2e-5,
            "max_memory": "6GB",
            "threads": 0,
            "report_to": ["wandb", "tensorboard"],
        }
    )
    config = parse_peer_config(words, {})
    assert (config.model, config.data, config.lora, config.learning_rate) == (str(tmp_path), "-x", False, 2e-5)
    assert (config.max_memory, config.report_to) == (6 * 10**9, ["wandb", "tensorboard"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"epoch": 2}, "did you mean epochs"),
        ({"epochs": -1}, "must be over 0"),
        ({"check": True}, "use the command"),
        ({"device": "all"}, "one peer for each GPU"),
        ({"data": "missing.jsonl"}, "there is no file or folder"),
        ({"data": None}, "^model needs data"),
        ({"weight_decay": 0.1}, 'set={"train.weight_decay"'),
        ({"lora": True, "rank": 0}, "^rank must be 1 to"),
        ({"seed": {"a": 1}}, "seed cannot be of type dict"),
        ({"model": 7}, "model cannot be of type int"),
        ({"tokenizer": "x"}, "only for a loaded model"),
        ({"lora": 8}, "lora cannot be of type int"),
        ({"lora": {"use_dora": True}}, "use_dora is not supported"),
        ({"reward": lambda completions: 1}, "defined with def"),
        ({"batch_size": "many"}, "^batch_size: "),
    ],
)
def test_mistakes_are_reported_briefly_in_python_s_terms(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message) as caught:
        swarm.start(**{"model": "some/model", "data": ["text"], "home": tmp_path, **options})
    assert len(str(caught.value)) < 300


def test_the_api_loads_no_large_library():
    program = "import sys, swarm; assert 'swarm.api' not in sys.modules; swarm.start; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "swarm.api.handle" in loaded and not {"torch", "transformers", "hivemind.p2p"} & set(loaded)
