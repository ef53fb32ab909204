"""Invitations as one word, and by a spoken code through a wormhole server on loopback."""

import contextlib
import re
import shlex
import socket
import subprocess
import sys

import pytest
from base58 import b58decode, b58encode

from swarm.cli import invite, join
from swarm.errors import ConfigError
from swarm.network.access import invitation_word
from swarm.network.access.invitation_word import Invitation, decode_invitation, encode_invitation, shortened
from swarm.network.access.tickets import Ticket, decode, encode
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import through
from swarm.peer.options.verbs import line_arguments
from tests.join_support import join_config
from tests.swarm.support import wait_until
from tests.unit.cli.test_invite import ADDRESS, make_home

OWNER, RENDEZVOUS, DELEGATE, FRIEND, SECRET = (Keypair(bytes([number]) * 32) for number in range(1, 6))
DIRECT = f"/ip4/192.168.1.7/tcp/31337/p2p/{OWNER.peer_id}"
FORWARDED = through(f"/ip4/203.0.113.7/tcp/4001/p2p/{RENDEZVOUS.peer_id}", OWNER.peer_id)
ROOT = Ticket(run_id="my-chats-0123456789ab", owner=OWNER.peer_id)
TICKET = encode(ROOT.grant(OWNER, "member", SECRET.peer_id, date=2e9, uses=1), b"\5" * 32)
DELEGATED = encode(
    ROOT.grant(OWNER, "delegate", DELEGATE.peer_id, date=2e9, uses=3)
    .grant(DELEGATE, "peer", FRIEND.peer_id, date=1e9)
    .grant(FRIEND, "member", SECRET.peer_id, date=2e9, uses=50_000),
    b"\5" * 32,
)
WORD = encode_invitation(Invitation([DIRECT, FORWARDED], TICKET, "ada"))


@pytest.mark.parametrize(
    "invitation, length",
    [
        (Invitation([DIRECT]), 60),
        (Invitation([DIRECT], TICKET), 225),
        (Invitation([DIRECT, FORWARDED], TICKET), 285),
        (Invitation([FORWARDED, f"/ip6/2001:db8::7/tcp/1/p2p/{FRIEND.peer_id}"], DELEGATED, "--Zo\u00eb's PC"), 610),
        (Invitation([through(f"/dns4/me.example.org/tcp/9/p2p/Qm{'a' * 44}", OWNER.peer_id), DIRECT]), 190),
    ],
)
def test_a_word_holds_the_whole_invitation(invitation, length):
    word = encode_invitation(invitation)
    assert decode_invitation(word) == invitation and re.fullmatch("1[A-Za-z0-9]+", word) and len(word) <= length
    assert shortened(shlex.join(["swarm", "join", *invitation.arguments()])) == f"swarm join {word}"


@pytest.mark.parametrize(
    ("name", "sender", "asked"), [("ada", "bo", "bo"), ("", "bo", "bo"), ("ada", "", "the person")]
)
def test_the_question_whether_to_follow_names_the_sender(name, sender, asked, monkeypatch):
    word, questions = encode_invitation(invitation := Invitation([DIRECT], TICKET, name, sender)), []
    assert decode_invitation(word) == invitation
    for stream in sys.stdin, sys.stderr:
        monkeypatch.setattr(stream, "isatty", lambda: True)
    monkeypatch.setattr(join, "is_for_group", lambda _: True)
    monkeypatch.setattr(join, "follow_group", lambda *_, once: 0)
    monkeypatch.setattr(join, "confirm", questions.append)
    assert join.main([word]) == 0 and questions[0].startswith(f"Follow {asked}")


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "pasted",
    [
        [WORD],
        ["swarm", "join", WORD],
        [f"swarm join {WORD}"],
        [f"\u201c{WORD}\u201d"],
        [f"`{WORD}`."],
        [WORD[:70], WORD[70:]],
        [f"{WORD[:70]}\n{WORD[70:99]}\u200b{WORD[99:]}"],
    ],
)
def test_join_reads_a_word_as_chat_programs_deliver_it(pasted):
    config = join_config([*pasted, "--hours", "1-2"])
    assert (config.initial_peers, config.ticket, config.name) == ([DIRECT, FORWARDED], TICKET, "ada")
    assert config.hours == "1-2" and join_config([*pasted, "--name", "bo"]).name == "bo"


@pytest.mark.parametrize(
    "word", [WORD[:-1], WORD[:80], WORD + "a", WORD.lower(), "3" + WORD[1:], "1" + "z" * 20_000], ids=range(6)
)
def test_a_damaged_word_is_refused(word):
    with pytest.raises(ConfigError, match="copy the whole word again"):
        line_arguments(word)


def test_malformed_records_with_a_right_checksum_raise_only_config_errors():
    data, refused = b58decode(WORD[1:])[:-3], 0
    for index in range(len(data)):
        for changed in (data[:index], data[:index] + b"\xff" + data[index + 1 :], data[:index] + b"\0" + data[index:]):
            try:
                decode_invitation("1" + b58encode(changed + invitation_word._checksum(changed)).decode())
            except ConfigError:
                refused += 1
    assert refused > len(data)


def test_a_terminal_gets_the_word_and_a_pipe_the_long_form(tmp_path, capsys, monkeypatch):
    folder, run = make_home(tmp_path)

    def printed(*options):
        assert invite.main(["ada", "--home", str(folder), *options]) == 0
        return shlex.split(capsys.readouterr().out.replace(" --data FOLDER", ""))

    assert printed()[2] == "--initial-peers" and len(printed("--short")) == 3
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    *command, word = printed()
    config = join_config([word])
    assert command == ["swarm", "join"] and (config.initial_peers[0], config.name) == (ADDRESS, "ada")
    assert decode(config.ticket)[0].run_id == run.run_id


@pytest.mark.parametrize(
    "arguments, message",
    [
        (["7-guitarist-revenge"], "contacts no server that you have not named"),
        (["7-guitarist-revenge", "--wormhole", "localhost"], "must be a ws://"),
        ([WORD, "--wormhole", "ws://127.0.0.1:1/v1"], "needs a code"),
    ],
)
def test_a_code_is_used_only_with_a_named_server(arguments, message):
    with pytest.raises(ConfigError, match=message):
        join_config(arguments)


@contextlib.contextmanager
def python(*arguments):
    process = subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_spoken_code_passes_the_invitation_once(tmp_path):
    folder, run = make_home(tmp_path / "home")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = f"ws://127.0.0.1:{port}/v1"

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def receive(code):
        program = "import sys; from tests.join_support import join_config; print(join_config(sys.argv[1:]).ticket)"
        with python("-c", program, code, "--wormhole", server) as friend:
            return friend.communicate(timeout=120)

    assert "cannot use the wormhole server" in receive("7-guitarist-revenge")[1]
    with python(
        "-m",
        "twisted",
        "wormhole-mailbox",
        f"--port=tcp:{port}:interface=127.0.0.1",
        f"--channel-db={tmp_path / 'channels.sqlite'}",
    ):
        wait_until(is_listening, timeout_s=60, what="the wormhole server")
        for typo in ("", "x"):
            with python("-m", "swarm", "invite", "--home", str(folder), "--wormhole", server) as owner:
                _, _, code, *options = owner.stdout.readline().split()
                assert options == ["--wormhole", server] and len(code) < 40
                (ticket, error), (_, said) = receive(code + typo), owner.communicate(timeout=60)
            if typo:
                assert not ticket and "the code was wrong" in error and "the code was wrong" in said
            else:
                assert decode(ticket.strip())[0].run_id == run.run_id and "has arrived" in said and not owner.returncode
