"""Real peers whose texts the run was not started for: they come after its end, or have longer rows."""

import pytest

from swarm.cli import invite
from swarm.errors import ConfigError
from swarm.private_data import text_messages
from tests.swarm.support import GPTJ, Swarm, peers_in_process, write_run
from tests.swarm.test_collector import joined
from tests.swarm.test_mailbox_runs import WAIT_S, invitation_of, warnings
from tests.swarm.test_own_texts import wait, write_texts
from tests.unit.data.task_sets import write_jsonl


def summary(peer):
    return " ".join(peer.newest.get("complete", {}).get("summary", []))


def join_after_the_end(swarm, folder, capsys, *, epochs):
    file, data = write_texts(folder, train={"epochs": epochs, "total_tokens": 4000})
    first = swarm.start_peer("--new-swarm", "--run", file, "--no-validation")
    assert first.process.wait(WAIT_S) == 0
    assert invite.main(["ada", "--home", str(first.home)]) == 0
    capsys.readouterr()  # its port may change
    owner = swarm.start_peer("--stay", "--no-validation", number=first.number)
    swarm.wait_for(lambda: summary(owner), timeout_s=WAIT_S, what="the owner's summary")
    assert "has not learned the text of ada" in summary(owner)
    assert invite.main(["ada", "--home", str(owner.home)]) == 0
    line = capsys.readouterr().out.split()
    ada = swarm.start_peer(*line[line.index("--initial-peers") :], "--data", data, "--no-validation")
    swarm.wait_for(lambda: summary(ada), timeout_s=3 * WAIT_S, what="the friend's summary")
    assert ada.process.wait(WAIT_S) == 0
    return owner, ada


@pytest.mark.nightly
def test_a_complete_run_continues_for_an_invited_friend(tmp_path, capsys):
    with Swarm(tmp_path) as swarm:
        owner, ada = join_after_the_end(swarm, tmp_path, capsys, epochs=0.2)
        assert ada.last("progress", "tokens") > 3000 and "not trained on" not in summary(ada)
        swarm.wait_for(lambda: "has not learned" not in summary(owner), timeout_s=WAIT_S, what="the new summary")


@pytest.mark.slow
def test_a_run_of_a_chosen_length_offers_the_command_that_continues_it(tmp_path, capsys):
    with Swarm(tmp_path) as swarm:
        owner, ada = join_after_the_end(swarm, tmp_path, capsys, epochs=0.0)
        assert "Your text was not trained on" in summary(ada) and "set --total-tokens" in summary(ada)
        told = "text of ada has come after the end"
        swarm.wait_for(lambda: told in str(owner.last("warning", "text")), timeout_s=WAIT_S, what="the warning")
        assert list(ada.home.glob("runs/*/late-text"))


def write_run_with_longer_examples(tmp_path, friends_words):
    """Returns the run file and the friend's rows, whose prompts have these numbers of words."""
    files = {}
    for name, lengths in ("own", [1] * 50), ("ada", friends_words):
        rows = [{"prompt": f"{at:02} {'word ' * words}?", "completion": name} for at, words in enumerate(lengths)]
        files[name] = str(write_jsonl(tmp_path / name / "rows.jsonl", rows))
    file = write_run(
        tmp_path,
        model={"config": GPTJ | {"n_positions": 256}},
        data=None,
        sources={"rows": {"format": "chat", "files": [files["own"]]}},
        access={"join": "invite"},
        averaging={"adaptive": True, "tokens_per_round": 1024},
    )
    return file, files["ada"]


@pytest.mark.nightly
def test_a_stage_for_which_every_prompt_is_too_long_is_told_why(tmp_path):
    file, rows = write_run_with_longer_examples(tmp_path, [40] * 50)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=str(file))
        with pytest.raises(ConfigError, match="every prompt is too long"):
            joined(make, tmp_path / "friend", **invitation_of(owner) | {"data": rows}, fragments="0:1")


@pytest.mark.nightly
@pytest.mark.parametrize("fragments", ["0:2", "0:1"])
def test_longer_examples_are_trained_whole_or_the_owner_is_told(tmp_path, monkeypatch, fragments):
    monkeypatch.setattr(text_messages, "WARN_S", 0.0)
    file, rows = write_run_with_longer_examples(tmp_path, [40, 1] * 25)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=str(file))
        invitation = invitation_of(owner) | {"data": rows}
        ada = joined(make, tmp_path / "friend", **invitation, name="ada", fragments=fragments)
        for peer in ada, owner:
            peer.participant.start_training()
        if fragments == "0:1":
            wait(lambda: "examples of ada are cut" in warnings(owner), "the owner's warning")
            assert "rows have 32" in warnings(ada)
        else:
            wait(lambda: all(len(state.credit) == 2 for state in owner.participant.averager.states()), "rounds")
            assert "longer" not in warnings(ada) and "are cut" not in warnings(owner)
