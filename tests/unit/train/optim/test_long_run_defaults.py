import pytest
import torch
import yaml

from swarm.config import PeerConfig, load_run
from swarm.data.files.local_files import LocalFiles
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.launch.model_details import run_to_start
from swarm.launch.run_choice import choose_run
from swarm.network.wire.keys import Keypair
from swarm.train.optim.long_run_defaults import with_file_defaults, with_long_run_defaults
from tests.swarm.support import write_run

OWNER = Keypair(bytes(32)).peer_id


def started(folder, **changes):
    config = PeerConfig(new_swarm=True, run=str(write_run(folder, **changes)), home=str(folder / "home"))
    with Home.open(folder / "home") as home:
        run = choose_run(config, home, torch.device("cpu"), peer_id=OWNER).run
        save_run(run, home)
    return run


def test_a_new_run_file_gets_the_defaults_and_resumes(tmp_path):
    run = started(tmp_path, format=None, averaging=None)
    assert run.averaging.long_run and run.averaging.adaptive
    assert (run.train.optimizer, run.train.plateau) == ("muon", 0.4)
    assert (run.train.learning_rate, run.train.batch_sequences) == (0.002, 4), "as in the file"
    assert started(tmp_path, format=None, averaging=None).run_id == run.run_id


def test_the_start_lists_the_filled_settings_and_its_advice_keeps_the_file(tmp_path):
    file = write_run(tmp_path, format=None, averaging=None, train={"optimizer": "adamw"})
    events = []
    run_to_start(load_run(file), file, folder=None, files=LocalFiles(), emit=events.append)
    *notes, advice = (event.text for event in events)
    assert "plateau=0.4" in notes[1] and "optimizer" not in notes[1] and "lookahead=true" in notes[2]
    document = yaml.safe_load(file.read_text()) | yaml.safe_load(advice.split("`")[1])
    file.write_text(yaml.safe_dump(document))
    assert run_to_start(load_run(file), file, folder=None, files=LocalFiles(), emit=print) == load_run(file)


def test_a_very_long_run_has_a_bounded_number_of_rounds(tmp_path):
    file = write_run(tmp_path, format=None, averaging=None, train={"total_tokens": 1_600_000 * 128})
    assert with_file_defaults(load_run(file), file).averaging.tokens_per_round == 64 * 128


def test_a_round_length_in_the_file_still_counts_the_tokens_of_all_peers(tmp_path):
    file = write_run(tmp_path, format=None, averaging={"tokens_per_round": 4000})
    averaging = with_file_defaults(load_run(file), file).averaging
    assert (averaging.long_run, averaging.adaptive, averaging.tokens_per_round) == (True, False, 4000)


@pytest.mark.parametrize(
    "changes",
    [
        {"train": {"total_tokens": 1_000_000}},
        {"averaging": {"long_run": False}},
        {"averaging": {"outer_momentum": 0.9}},
        {"averaging": {"mode": "sync", "bits": 32}},
    ],
)
def test_a_short_run_or_one_with_its_own_method_stays_as_written(tmp_path, changes):
    file = write_run(tmp_path, format=None, **changes)
    assert with_file_defaults(load_run(file), file) == load_run(file)


def test_trained_weights_need_more_tokens_than_parameters_and_get_a_lower_rate(tmp_path):
    model = {"config": {"model_type": "gptj", "n_embd": 256, "n_layer": 4, "n_head": 4, "vocab_size": 257}}
    short = load_run(write_run(tmp_path, model=model, train={"total_tokens": 2_000_000}))
    assert with_long_run_defaults(short, [], is_pretrained=True) == short
    long = load_run(write_run(tmp_path, model=model, train={"total_tokens": 16_400_000}))
    assert with_long_run_defaults(long, [], is_pretrained=False).train.learning_rate == 0.0021
    assert with_long_run_defaults(long, [], is_pretrained=True).train.learning_rate == 0.0011


@pytest.mark.parametrize("is_pretrained, decay", [(False, 2.2), (True, 0.14)])
def test_trained_weights_decay_far_less_than_random_ones(tmp_path, is_pretrained, decay):
    run = load_run(write_run(tmp_path, train={"total_tokens": 100_000_000}))
    train = with_long_run_defaults(run, [], is_pretrained=is_pretrained).train
    steps = train.total_tokens / (train.batch_sequences * train.sequence_length)
    assert train.learning_rate * train.weight_decay * steps == pytest.approx(decay, rel=0.05)
