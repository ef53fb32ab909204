"""Real peers whose members bring different texts."""

import pytest

from swarm.cli import invite
from swarm.cli import run as run_command
from swarm.participant.peer_text import NO_BALANCE
from swarm.participant.text import text_balance
from tests.swarm.support import Swarm, peers_in_process, wait_until, write_run
from tests.swarm.test_collector import joined
from tests.swarm.test_taking_turns import WAIT_S, invitation_of, warnings

ROUND = 1024
pytestmark = pytest.mark.ci


def write_texts(folder, **changes):
    """The run file, and the folder of a friend whose text is half as large."""
    for name, lines in ("own", 2000), ("ada", 1000):
        (folder / name).mkdir()
        (folder / name / "text.txt").write_text("".join(f"{name} has line {n:04}.\n\n" for n in range(lines)))
    settings = {
        "access": {"join": "invite"},
        "train": {"epochs": 1000.0, "total_tokens": 40_000_000},
        "averaging": {"adaptive": True, "tokens_per_round": ROUND, "max_round_s": 2.0},
    }
    return str(write_run(folder / "own", **settings | changes)), str(folder / "ada")


def wait(condition, what):
    wait_until(condition, timeout_s=WAIT_S, what=what)


def read(*peers):
    """Tokens of the owner's and of the friend's text."""
    texts = peers[0].participant.averager.context.amendments.newest.texts
    return [sum(peer.participant.status().pace.read.get(text.key, 0) for peer in peers) for text in texts]


@pytest.mark.parametrize(
    ("share_text", "fragments"), [(False, "0:2"), (True, "0:2"), (False, "0:1")], ids=["unshared", "shared", "stage"]
)
def test_the_run_grows_keeps_pace_and_waits_until_the_owner_goes_on(
    tmp_path, capsys, monkeypatch, share_text, fragments
):
    monkeypatch.setattr(text_balance, "WARN_S", 0.0)
    file, data = write_texts(tmp_path, share_text=share_text)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        ada = joined(
            make, tmp_path / "friend", **invitation_of(owner) | {"data": data}, name="ada", fragments=fragments
        )
        ada.participant.start_training()
        wait(lambda: "does not count your text" in warnings(ada), "the warning of an absent owner")
        wait(lambda: any(one.pace for one in owner.participant.network.directory.alive().values()), "the declaration")
        owner.participant.start_training()
        wait(lambda: ada.participant.averager.total_tokens() > 40_000_000, "a longer run")
        assert ada.participant.averager.total_tokens() == pytest.approx(73_000_000, rel=0.05)
        wait(lambda: read(owner, ada)[1] > 8 * ROUND, "steps on both texts")
        ada.participant.leave()
        assert "the run needs your text" in warnings(ada)
        wait(lambda: "swarm run without ada" in warnings(owner), "the warning of an absent friend")
        first, second = read(owner, ada)
        assert first == pytest.approx(2 ** (2 / 3) * second, abs=4 * ROUND)
        ada.close()
        assert run_command.main(["without", "ada", "--home", str(owner.home.path)]) == 0
        assert "forget" in capsys.readouterr().out
        tokens = owner.participant.trainer.tokens
        wait(lambda: owner.participant.trainer.tokens > tokens + 4 * ROUND, "steps without the friend")
        assert owner.participant.averager.total_tokens() == pytest.approx(40_000_000, rel=0.05)


def test_no_round_is_committed_without_a_friend_who_has_crashed(tmp_path):
    file, data = write_texts(tmp_path)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        ada = joined(make, tmp_path / "friend", **invitation_of(owner) | {"data": data})
        for peer in ada, owner:
            peer.participant.start_training()
        averager = owner.participant.averager
        wait(lambda: all(len(state.credit) == 2 for state in averager.states()), "rounds with both texts")
        ada.close()
        wait(lambda: "the run waits for" in warnings(owner) and not any(averager.pending()), "the discarded lead")
        assert all(len(commits[-1].proposal.members) == 2 for commits in averager.commits(averager.states()).values())
        tokens = averager.swarm_tokens()
        joined(make, tmp_path / "friend").participant.start_training()
        wait(lambda: averager.swarm_tokens() > tokens + 4 * ROUND, "rounds after the return")


def test_a_friend_who_is_online_but_takes_no_steps_is_named_and_the_wait_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(text_balance, "STALL_S", 1.0)
    monkeypatch.setattr(text_balance, "WARN_S", 0.0)
    file, data = write_texts(tmp_path)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        ada = joined(make, tmp_path / "friend", **invitation_of(owner) | {"data": data}, name="ada")
        for peer in ada, owner:
            peer.participant.start_training()
        balance = owner.participant.text_balance
        with monkeypatch.context() as stuck:
            stuck.setattr(ada.participant.averager, "take_turn", lambda: False)
            wait(lambda: balance.overdue(1.0), "the end of the wait")
            assert "waits for ada" in warnings(owner) and "is online" in warnings(owner)
        wait(lambda: balance.overdue(0.0) is None, "further steps")


def test_an_open_run_says_that_it_does_not_balance_texts(tmp_path):
    file, _ = write_texts(tmp_path, access={"join": "open"})
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        assert NO_BALANCE in [event.text for event in owner.events if event.kind == "check"]


def test_a_script_stops_waiting_with_an_error_that_names_the_member(tmp_path, capsys):
    file, data = write_texts(tmp_path)
    with Swarm(tmp_path) as swarm:
        owner = swarm.start_peer("--new-swarm", "--run", file, "--text-timeout-s", "10")
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        assert invite.main(["--home", str(owner.home)]) == 0
        line = capsys.readouterr().out.split()
        ada = swarm.start_peer(*line[line.index("--initial-peers") :], "--name", "ada", "--data", data)
        swarm.wait_for(lambda: ada.last("progress", "tokens"), timeout_s=WAIT_S, what="the friend's steps")
        ada.process.terminate()
        assert owner.process.wait(WAIT_S) == 1
        wait(lambda: "waits for ada" in " ".join(" ".join(owner.stderr).split()), "the error")
    assert run_command.main(["texts", "--home", str(owner.home)]) == 0
    assert "39%" in capsys.readouterr().out.partition("\nada ")[2]
