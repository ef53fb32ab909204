"""The options of a new run on the command line."""

import pytest

from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.peer.options.peer_options import parse_peer_config, peer_arguments
from swarm.peer.supervision.restart import resume_config
from swarm.units import format_ratio

NEW = "--new-swarm --model m --data d"


def test_flags_and_variables_mean_the_same_and_a_restart_drops_them():
    flags = f"{NEW} --private --share-text --lr 2e-4 --epochs 0.5 --text-field a --prompt-field q"
    variables = {
        "SWARM_PRIVATE": "1",
        "SWARM_SHARE_TEXT": "true",
        "SWARM_LEARNING_RATE": "2e-4",
        "SWARM_EPOCHS": "0.5",
        "SWARM_TEXT_FIELD": "a",
        "SWARM_PROMPT_FIELD": "q",
    }
    config = parse_peer_config(flags.split(), {})
    assert (
        config
        == parse_peer_config(NEW.split(), variables)
        == PeerConfig(
            new_swarm=True,
            model="m",
            data="d",
            private=True,
            share_text=True,
            learning_rate=2e-4,
            epochs=0.5,
            text_field="a",
            prompt_field="q",
        )
    )
    assert parse_peer_config(flags.split(), {"SWARM_LEARNING_RATE": "1"}) == config
    assert parse_peer_config(peer_arguments(config), {}) == config
    assert resume_config(config) == PeerConfig()


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"{NEW} --lr fast", "'fast' is not a number"),
        (f"{NEW} --lr 0", "--learning-rate must be over 0"),
        (f"{NEW} --lr nan", "must be over 0"),
        (f"{NEW} --lr 2e4", "at most 1"),
        (f"{NEW} --epochs 0", "must be over 0"),
        (f"{NEW} --epochs inf", "at most 1000"),
        (f"{NEW} --text-field=", "must be the name of a column"),
        (f"{NEW} --text-field a --prompt-field a", "must differ"),
        ("--private", "is only for --new-swarm"),
        ("--share-text", "is only for --new-swarm"),
        ("--epochs 2", "decided by the swarm (train.total_tokens)"),
        ("--new-swarm --run f.yaml --lr 1e-4", "set train.learning_rate in the run file"),
        (f"{NEW} --alpha 8", "--alpha is a setting of the run file (model.lora.alpha)"),
    ],
)
def test_mistakes_are_explained(line, said):
    with pytest.raises(ConfigError) as caught:
        parse_peer_config(line.split(), {})
    assert said in str(caught.value)


def test_a_config_file_keeps_words_as_text_and_each_key_once(tmp_path):
    file = tmp_path / "peer.yaml"
    file.write_text("name: no\nprivate: yes\nlearning_rate: 1e-5\n", encoding="utf-16")
    config = parse_peer_config([*NEW.split(), "--config", str(file)], {})
    assert (config.name, config.private, config.learning_rate) == ("no", True, 1e-5)
    for second in ("max-upload", "max_upload"):
        file.write_text(f"max-upload: 1MB\n{second}: 9MB\n")
        with pytest.raises(ConfigError, match="appears twice"):
            parse_peer_config(["--config", str(file)], {})


def test_passes_over_the_text_have_no_exponent():
    assert [format_ratio(n) for n in (2.96, 0.254, 9.99, 140.2, 0.00002)] == ["3", "0.25", "10", "140", "0.00002"]
