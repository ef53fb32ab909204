"""Real peers keep unshared text at home, and send no row that the owner has deleted."""

import contextlib
import os
import pty
import select
import subprocess
import sys
import zlib

import pytest

from swarm.checkpoint.amendment_file import is_text_withheld
from swarm.cli import invite
from swarm.config.consent import NeedsConsent, TextWithheld
from swarm.errors import JoinError
from swarm.network.access.own_peers import own_peers_environment
from tests.swarm.support import peers_in_process, wait_until, write_run
from tests.swarm.test_mailbox_runs import friends as friends
from tests.swarm.test_mailbox_runs import train, warnings

WAIT_S = 120.0
pytestmark = pytest.mark.slow


def joined(make, home, **config):
    peer = make(home, **config)
    peer.join()
    return peer


def microbatch_bytes(peer):
    return peer.participant.network.endpoint.answered_bytes["microbatch"]


def test_a_stage_with_unshared_text_neither_begins_nor_moves_to_the_first_layers_unasked(tmp_path):
    with peers_in_process() as make:
        owner = joined(make, tmp_path / "owner", new_swarm=True, run=str(write_run(tmp_path)))
        owner.participant.start()
        line = {"initial_peers": owner.maddrs, "text_through_stages": False}
        with pytest.raises(NeedsConsent):
            joined(make, tmp_path / "ada", fragments="0:1", **line)
        joined(make, tmp_path / "bob", fragments="0:1", **line | {"text_through_stages": True}).close()
        first = joined(make, tmp_path / "bob", fragments="0:1", **line)
        first.participant.start()
        wait_until(lambda: microbatch_bytes(owner), timeout_s=WAIT_S, what="rows with a remembered consent")
        later = joined(make, tmp_path / "eve", max_fragments=1, **line)
        later.participant.start()
        assert later.participant.plan.fragment_span == (1, 2)
        owner.close()
        first.close()
        wait_until(lambda: "again with --text-through-stages" in warnings(later), timeout_s=WAIT_S, what="a refusal")
        assert later.participant.role.mover.target == (1, 2) and later.participant.role.mover.claim is None


@pytest.mark.nightly
def test_own_peers_form_a_pipeline_beside_a_friend_who_gets_no_row(tmp_path, monkeypatch):
    with peers_in_process() as make:
        friend = joined(make, tmp_path / "friend", new_swarm=True, run=str(write_run(tmp_path)))
        friend.participant.start()
        homes = [tmp_path / "gpu-0", tmp_path / "gpu-1"]
        for name, value in own_peers_environment(homes).items():
            monkeypatch.setenv(name, value)
        own = []
        for home in homes:
            own.append(joined(make, home, initial_peers=friend.maddrs, max_fragments=1, text_through_stages=False))
            own[-1].participant.start()
        wait_until(lambda: own[0].participant.trainer.tokens > 2000, timeout_s=WAIT_S, what="training")
        assert microbatch_bytes(own[1]) and not microbatch_bytes(friend)


@pytest.mark.nightly
def test_a_terminal_is_asked_and_a_script_gets_exit_code_2(tmp_path, run_peer):
    options = ["--new-swarm", "--run", write_run(tmp_path), "--max-fragments", "1", "--home", tmp_path / "home"]
    options = [*map(str, options), "--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "off", "--page", "off"]
    code, error = run_peer(*options)
    assert code == 2 and "--text-through-stages" in error
    screen, terminal = pty.openpty()
    program = "import os, sys; os.login_tty(os.dup(0)); from swarm.peer import main; sys.exit(main())"
    peer = subprocess.Popen([sys.executable, "-c", program, *options], stdin=terminal, stdout=terminal, stderr=terminal)
    shown = bytearray()

    def shows(text):
        while select.select([screen], [], [], 0)[0]:
            shown.extend(os.read(screen, 65536))
        return text in shown

    try:
        wait_until(lambda: shows(b"read your text? [y/N]"), timeout_s=WAIT_S, what="the question")
        os.write(screen, b"y\n")
        wait_until(lambda: shows(b"--initial-peers"), timeout_s=WAIT_S, what="the start")
        assert list((tmp_path / "home").glob("runs/*/text-through-stages"))
        peer.terminate()
        wait_until(lambda: shows(b"") and peer.poll() == 0, timeout_s=WAIT_S, what="the end")
    finally:
        peer.kill()
        peer.wait()
        os.close(screen)
        os.close(terminal)


def delete_a_line(file):
    lines = file.read_text().splitlines(keepends=True)
    line = next(one for one in lines if len(one) > 60 and lines.count(one) == 1)
    file.write_text("".join(one for one in lines if one != line))


def refusal(group, name, **config):
    peer = group._make(group._folder / name, **config)
    with contextlib.closing(peer), pytest.raises((JoinError, TextWithheld)) as raised:
        peer.join()
    return str(raised.value)


def has_chunks(home):
    return any(zlib.decompress(file.read_bytes()) for file in home.rglob("*.chunk"))


def test_neither_the_running_owner_nor_a_member_nor_the_mailbox_sends_a_deleted_row(friends, tmp_path):
    group = friends()
    owner, lines = group.owner, [group.invitation() | {"join_timeout_s": 2.0} for _ in range(2)]
    mailbox = owner.participant.entry.remote.mailbox
    owner.participant.write_checkpoint()
    wait_until(lambda: mailbox.snapshot and mailbox.snapshot.group("text"), timeout_s=WAIT_S, what="the deposit")
    ada = group.join("ada", **lines[0] | {"join_timeout_s": 60.0})
    ada.participant.start_averaging()
    delete_a_line(tmp_path / "text.txt")
    wait_until(lambda: is_text_withheld(ada.participant.entry.store), timeout_s=WAIT_S, what="the amendment")
    wait_until(lambda: not mailbox.snapshot.group("text"), timeout_s=WAIT_S, what="the mailbox")
    assert "--keep-text" in warnings(owner)
    assert "the owner has deleted rows" in refusal(group, "bob", **lines[1])
    assert not has_chunks(tmp_path / "bob")
    owner.close()

    assert "--new-data" in refusal(group, "owner")
    owner = group.join("owner", keep_text=True)
    owner.participant.start_averaging()
    group.join("bob", **lines[1] | {"join_timeout_s": 60.0})
    assert has_chunks(tmp_path / "bob")


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["start", "new run", "invite"])
def test_the_mailbox_is_told_of_a_row_that_was_deleted_while_the_owner_was_away(
    friends, tmp_path, run_peer, capsys, command
):
    group = friends()
    owner, line = group.owner, group.invitation()
    train(owner)
    assert owner.participant.network.run(owner.participant.entry.remote.mailbox.flush(owner.participant.run))
    owner.close()
    delete_a_line(tmp_path / "text.txt")
    if command == "start":
        code, error = run_peer("--home", owner.home.path, "--listen", "/ip4/127.0.0.1/tcp/0")
        assert code == 2 and "--new-data" in error and "--keep-text" in error
    elif command == "new run":
        new = "--new-swarm", "--run", write_run(tmp_path, name="corrected"), "--until-tokens", 100
        assert run_peer(*new, "--home", owner.home.path, "--listen", "/ip4/127.0.0.1/tcp/0")[0] == 0
    else:
        assert invite.main(["--home", str(owner.home.path)]) == 0 and "--keep-text" in capsys.readouterr().err
    assert "shared text" in refusal(group, "bob", **line, join_timeout_s=1.0)
    assert not has_chunks(tmp_path / "bob")
