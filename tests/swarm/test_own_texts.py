"""Real peers whose members bring different texts."""

import errno
import math
import time
from array import array
from functools import partial

import pytest

import swarm as api
from swarm.cli import invite
from swarm.cli import run as run_command
from swarm.errors import ConfigError, DiskFull, SwarmError
from swarm.home.run_store import RunStore
from swarm.private_data import text_balance, text_lister, text_messages
from swarm.private_data.callback import NO_BALANCE
from swarm.private_data.pause_notice import PauseNotice
from tests.features import balance_of
from tests.swarm.support import Swarm, peers_in_process, wait_until, write_run
from tests.swarm.test_collector import joined
from tests.swarm.test_mailbox_runs import WAIT_S, invitation_of, warnings

ROUND = 1024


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


def progress_since(peer, seen):
    return [event for event in peer.events[seen:] if event.kind == "progress"]


def read(*peers):
    """Tokens of the owner's and of the friend's text."""
    texts = peers[0].participant.averager.context.amendments.newest.texts
    return [sum(peer.participant.status().pace.read.get(text.key, 0) for peer in peers) for text in texts]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("changes", "fragments"),
    [({"share_text": True}, "0:2"), ({}, "0:1"), ({"format": 5}, "0:2")],
    ids=["shared", "unshared stage", "format-5"],
)
def test_the_run_grows_keeps_pace_and_waits_until_the_owner_goes_on(tmp_path, capsys, monkeypatch, changes, fragments):
    monkeypatch.setattr(text_messages, "WARN_S", 0.0)
    file, data = write_texts(tmp_path, **changes)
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


@pytest.mark.nightly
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
        seen = len(owner.events)
        wait(lambda: progress_since(owner, seen), "the progress during the wait")
        assert progress_since(owner, seen)[-1].seconds_left is None
        tokens = averager.swarm_tokens()
        joined(make, tmp_path / "friend").participant.start_training()
        wait(lambda: averager.swarm_tokens() > tokens + 4 * ROUND, "rounds after the return")


@pytest.mark.nightly
def test_a_friend_who_is_online_but_takes_no_steps_is_named_and_the_wait_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(text_balance, "STALL_S", 1.0)
    monkeypatch.setattr(text_messages, "WARN_S", 0.0)
    file, data = write_texts(tmp_path)
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        ada = joined(make, tmp_path / "friend", **invitation_of(owner) | {"data": data}, name="ada")
        for peer in ada, owner:
            peer.participant.start_training()
        balance = balance_of(owner.participant)
        with monkeypatch.context() as stuck:
            stuck.setattr(ada.participant.averager.gate, "may_read", lambda: False)
            wait(lambda: balance.overdue(1.0), "the end of the wait")
            assert "waits for ada" in warnings(owner) and "is online" in warnings(owner)
        wait(lambda: balance.overdue(0.0) is None, "further steps")


def state_of_friend(owner):
    return owner.participant.diagnostics()["texts"][1]["state"]


def start_both(make, folder, **options):
    file, data = write_texts(folder)
    owner = joined(make, folder / "owner", new_swarm=True, run=file, **options)
    ada = joined(make, folder / "friend", **invitation_of(owner) | {"data": data}, name="ada")
    for peer in ada, owner:
        peer.participant.start_training()
    wait(lambda: ada.participant.trainer.tokens, "the friend's steps")
    return owner, ada


@pytest.mark.nightly
def test_a_text_is_listed_although_the_owners_disk_is_full(tmp_path, monkeypatch, caplog):
    def fail(error, *arguments):
        raise error

    monkeypatch.setattr(text_lister, "amendment_lock", partial(fail, OSError(errno.ENOSPC, "No space left on device")))
    monkeypatch.setattr(text_lister, "save_amendment", partial(fail, DiskFull("the disk is full")))
    with peers_in_process() as make:
        _, ada = start_both(make, tmp_path)
        assert len(ada.participant.averager.context.amendments.newest.texts) == 2
    assert "cannot balance" not in caplog.text


@pytest.mark.nightly
def test_a_pause_is_no_timeout_and_can_change_while_the_peer_is_offline(tmp_path):
    with peers_in_process() as make:
        owner, ada = start_both(make, tmp_path)
        balance = balance_of(owner.participant)
        assert ada.participant.diagnostics()["text_is_needed"]
        balance_of(ada.participant).announce_pause(time.time() + 3600)
        ada.participant.leave()
        ada.participant.close()
        wait(lambda: "waits for ada (paused until" in warnings(owner), "the end of the pause on the screen")
        assert balance.overdue(0.0) is None
        notice = PauseNotice(ada.home, owner.participant.run.run_id)
        notice.update(math.inf)
        wait(lambda: state_of_friend(owner) == "paused", "a pause without an end")
        notice.withdraw()
        wait(lambda: balance.overdue(0.0), "the timeout")
        notice.close()
        assert state_of_friend(owner) == "gone"


@pytest.mark.nightly
def test_the_owner_can_finish_without_a_friend_whose_new_computer_then_takes_over(tmp_path, capsys):
    with peers_in_process() as make:
        owner, ada = start_both(make, tmp_path, finish_without_absent=True, text_timeout_s=2.0)
        averager = owner.participant.averager
        [stored] = RunStore(ada.participant.entry.folder).row_hashes.iterdir()
        assert len(array("Q", stored.read_bytes())) == 1000
        ada.close()
        wait(lambda: "goes on until ada returns" in warnings(owner), "the end of the wait")
        tokens = averager.swarm_tokens()
        wait(lambda: averager.swarm_tokens() > tokens + 2 * ROUND, "rounds without the friend")
        assert averager.total_tokens() < 41_000_000 and balance_of(owner.participant).overdue(0.0) is None
        assert invite.main(["ada", "--home", str(owner.home.path)]) == 0
        assert "ada already has a text" in capsys.readouterr().err
        file = tmp_path / "ada" / "text.txt"
        file.write_bytes(file.read_bytes().replace(b"\n", b"\r\n") + b"one more line")
        options = {"data": str(file.parent), "name": "ada"}
        with pytest.raises(ConfigError, match="finish-without-absent"):
            joined(make, tmp_path / "refused", **invitation_of(owner) | options, finish_without_absent=True)
        new = joined(make, tmp_path / "new", **invitation_of(owner) | options).participant
        new.start_training()
        wait(lambda: new.trainer.tokens and balance_of(new).views[1].text.earlier, "steps on the new version")
        [_, text] = averager.context.amendments.newest.texts
        assert 0 < text.new_tokens < 30 and averager.total_tokens() > 70_000_000


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_a_program_exports_the_model_after_the_error_of_an_absent_friend(tmp_path):
    file, data = write_texts(tmp_path)
    options = {"page": "off", "listen": ["/ip4/127.0.0.1/tcp/0"], "no_validation": True, "progress": False}
    with api.start(run=file, home=tmp_path / "owner", text_timeout_s=10, **options) as owner:
        with api.join(owner.invite("ada"), data=data, home=tmp_path / "friend", **options) as ada:
            wait(lambda: ada.status().get("text_is_needed"), "the friend's text in the list")
            ada.pause(3600)
            assert not owner.wait(timeout=12)
            ada.resume()
            wait(lambda: owner.status()["texts"][1]["state"] == "read", "the friend's return")
        with pytest.raises(SwarmError, match="waited 10 s for another member"):
            owner.wait(WAIT_S)
    assert (owner.export(tmp_path / "model") / "config.json").is_file()


@pytest.mark.slow
def test_an_open_run_says_that_it_does_not_balance_texts(tmp_path):
    file, _ = write_texts(tmp_path, access={"join": "open"})
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=file)
        assert NO_BALANCE in [event.text for event in owner.events if event.kind == "check"]


@pytest.mark.nightly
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
