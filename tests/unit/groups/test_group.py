"""Groups: letters and boards, who is admitted, what a member allows, and what its process does with each letter."""

import asyncio
import dataclasses
import json
import shlex
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from swarm.cli import follow, invite, service
from swarm.cli import group as group_command
from swarm.config import PeerConfig
from swarm.errors import BadMessage, ConfigError, NotAdmitted, PeerRefused
from swarm.events import Bus
from swarm.groups import follower
from swarm.groups.announcer import Announcer
from swarm.groups.board import MAX_GROUPS, ONLINE_S, Board
from swarm.groups.board_client import fetch_letter, outgoing_endpoint, post_letters
from swarm.groups.following import Consent, load_following, peer_environment
from swarm.groups.letter_poller import LetterPoller
from swarm.groups.letters import GROUP_ID, Letter, open_letter, seal_letter, ticket_digest, write_card
from swarm.groups.owned_group import GroupRoster, OwnedGroup, refusal_of, with_group_rendezvous
from swarm.home.home import Home
from swarm.host.own_process import ARGUMENTS_VARIABLE
from swarm.network.access.invitation_word import decode_invitation
from swarm.network.access.tickets import Ticket, decode, encode
from swarm.network.wire.keys import Keypair
from swarm.peer.options.peer_options import peer_process
from swarm.peer.options.verbs import line_arguments
from swarm.peer.supervision import restart
from tests.features import start_rendezvous
from tests.swarm.network_support import LOOPBACK
from tests.unit.cli.test_invite import make_home
from tests.unit.network.test_invitation_word import WORD

OWNER, ADA, BO, STRANGER = (Keypair(bytes([number]) * 32) for number in range(1, 5))
FIRST, SECOND = "first-000000000001", "second-000000000002"


def card_of(member, *, owner=OWNER, secret=b"s" * 32, uses=1, until=4e9):
    invitation = Ticket(run_id=GROUP_ID, owner=owner.peer_id).grant(
        owner, "member", Keypair(secret).peer_id, date=until, uses=uses
    )
    return write_card(member, encode(invitation.grant(Keypair(secret), "peer", member.peer_id, date=1e9)), "ada")


def test_only_the_member_reads_a_letter_and_only_the_owner_writes_one():
    card, letter = card_of(ADA), Letter(number=1, run_id=FIRST, invitation="word")
    sealed = seal_letter(letter, OWNER, card)
    assert open_letter(sealed, ADA, owner=OWNER.peer_id) == letter and b"first" not in sealed
    for wrong, reader in ((sealed, BO), (sealed[:-1], ADA), (b"x", ADA), (seal_letter(letter, STRANGER, card), ADA)):
        with pytest.raises(BadMessage):
            open_letter(wrong, reader, owner=OWNER.peer_id)
    with pytest.raises(BadMessage, match="has not signed"):
        card.model_copy(update={"key": card_of(BO).key}).verified_ticket()


def test_a_member_ignores_old_letters_and_refusals_of_an_earlier_ticket():
    card, received = card_of(ADA), []
    poller = LetterPoller(ADA, card, [], Letter(number=5), received.append)
    refusals = [Letter(number=9, refusal="no", ticket_digest=ticket_digest(text)) for text in ("other", card.ticket)]
    for letter in (Letter(number=4), Letter(number=7), Letter(number=6), refusals[0], Letter(number=8), refusals[1]):
        poller.receive(seal_letter(letter, OWNER, card))
    assert [letter.number for letter in received] == [7, 8, 9]


def test_a_board_keeps_groups_apart_and_knows_who_is_online():
    now = [0.0]
    board, card = Board(clock=lambda: now[0]), card_of(ADA)
    assert board.wait(card) == b""
    roll = board.post(OWNER.peer_id, "", {ADA.peer_id: "aa"})
    assert (roll.online, roll.cards) == ([ADA.peer_id], [card])
    assert board.post(STRANGER.peer_id, "", {ADA.peer_id: "bb"}).cards == [] and board.wait(card) == b"\xaa"
    now[0] += ONLINE_S + 1
    assert board.post(OWNER.peer_id, roll.version, None) == roll.model_copy(update={"online": [], "cards": []})
    for number in range(MAX_GROUPS):
        board.post(str(number), "", None)
    assert board.wait(card) == b"" and board.post(OWNER.peer_id, "", None).version != roll.version


@pytest.mark.parametrize(
    "invitation, removed, reason",
    [
        ({"uses": 2}, [], ""),
        ({}, [], "others have used it"),
        ({"uses": 2}, [ADA.peer_id], "withdrawn"),
        ({"uses": 2}, [Keypair(b"s" * 32).peer_id], "withdrawn"),
        ({"uses": 2}, [BO.peer_id], "has removed you"),
        ({"secret": b"t" * 32, "until": 1e8}, [], "expired"),
        ({"secret": b"t" * 32}, [ADA.peer_id], ""),
    ],
)
def test_second_member_needs_a_valid_invitation(invitation, removed, reason):
    roster = GroupRoster(cards={ADA.peer_id: card_of(ADA)})
    refusal = refusal_of(card_of(BO, **invitation).verified_ticket(), roster, removed)
    assert reason in refusal and bool(reason) == bool(refusal)
    assert bool(refusal_of(card_of(ADA).verified_ticket(), roster, removed)) == (ADA.peer_id in removed)


@pytest.mark.slow
def test_the_owner_invites_members_through_a_rendezvous_peer_and_removes_one(folder, nets, capsys):
    rendezvous, (path, run) = nets.make("rendezvous"), make_home(folder / "owner")
    rendezvous.run(start_rendezvous(rendezvous, folder=folder, listen=LOOPBACK, announce=[]))
    owner = nets.make("owner")
    owner.keypair, owner.peer_id = OWNER, OWNER.peer_id
    owner.run(owner.start(folder=folder, listen=LOOPBACK, announce=[], initial_peers=[], rendezvous=rendezvous.maddrs))
    owner.run(owner.enter(run))
    group, card = OwnedGroup(path), card_of(ADA)
    group.invite(OWNER, until=4e9, uses=1)

    async def letter_with(endpoint, announcer, field):
        for _ in range(100):
            await announcer.update()
            await asyncio.sleep(0.2)
            if sealed := await fetch_letter(endpoint, rendezvous.maddrs, card, "no text"):
                letter = open_letter(sealed, ADA, owner=OWNER.peer_id)
                if getattr(letter, field):
                    return letter
        pytest.fail(f"no letter with {field}")

    async def scenario(announcer):
        async with outgoing_endpoint(folder) as endpoint:
            invitation = decode_invitation((await letter_with(endpoint, announcer, "invitation")).invitation)
            ticket, secret = decode(invitation.ticket)
            copy = encode(ticket.grant(Keypair(secret), "peer", BO.peer_id, date=time.time()))
            assert ticket.run_id == run.run_id and invitation.maddrs == owner.maddrs
            with pytest.raises(PeerRefused, match="only a group's owner"):
                root = encode(Ticket(run_id=GROUP_ID, owner=OWNER.peer_id))
                await post_letters(endpoint, rendezvous.maddrs, ticket=root, letters={})
            assert await asyncio.to_thread(group_command.main, ["--json", "--home", str(path)]) == 0
            group.remove(ADA.peer_id)
            letter = await letter_with(endpoint, announcer, "refusal")
            assert not letter.invitation and letter.run_id == GROUP_ID and owner.membership.is_removed(ADA.peer_id)
            assert "withdrawn" in owner.membership.admit(BO.peer_id, copy)

    with Home.open(path) as home:
        owner.run(scenario(Announcer(owner, home, run, SimpleNamespace(join_maddrs=lambda: owner.maddrs), Bus())))
    assert json.loads(capsys.readouterr().out) == {
        "members": [{"name": "ada", "id": ADA.peer_id, "state": "online", "problem": "no text"}]
    }
    new_run = PeerConfig(new_swarm=True, home=str(path))
    assert with_group_rendezvous(new_run).rendezvous == rendezvous.maddrs
    assert with_group_rendezvous(dataclasses.replace(new_run, no_group=True)).rendezvous == []


@pytest.fixture
def invited(tmp_path, capsys):
    """Makes invitations, as options of `swarm peer`."""

    def make(*options, seed=b"\1" * 32):
        folder, _ = make_home(tmp_path / f"owner-{seed[0]}", seed=seed)
        with Home.open(folder) as home:
            home.remember_join_maddrs([f"/ip4/127.0.0.1/tcp/1/p2p/{Keypair(seed).peer_id}"])
        assert invite.main(["ada", "--home", str(folder), *options]) == 0
        return line_arguments(capsys.readouterr().out)

    return make


def test_options_are_remembered_for_one_owner_only(invited, tmp_path):
    home = ["--home", str(tmp_path / "ada")]
    given = ["--hours", "1-2", "--data", str(tmp_path), "--use-hub-login", "--max-download", "1GB"]
    follow.prepare(invited("--group"), [*home, *given])
    config, following = follow.prepare([], [*home, "--hours", "3-4"])
    assert (config.hours, config.data, following.consent.max_download) == ("3-4", str(tmp_path), 10**9)
    assert follow.prepare(invited("--group"), home)[1].consent.use_hub_login
    assert follow.prepare(invited("--group", seed=b"\2" * 32), home)[1].consent == Consent()
    follow.prepare([], [*home, *given])
    assert follow.prepare([], [*home, "--reset"])[1].consent == Consent()
    assert follow.main([*home, "--leave"]) == 0 and load_following(tmp_path / "ada") is None


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "kind, options, message",
    [
        (["--group"], ["--reward", "mine.py:score"], "never runs code"),
        ([], [], "for one run only"),
        (["--group"], ["--until-tokens", "5"], "about one run"),
        (["--group"], ["--data", "/no/such"], "there is no"),
    ],
)
def test_invalid_follow_request_is_refused(invited, tmp_path, kind, options, message):
    with pytest.raises(ConfigError, match=message):
        follow.prepare(invited(*kind), ["--home", str(tmp_path / "ada"), *options])
    assert load_following(tmp_path / "ada") is None


def test_the_service_of_a_member_follows(invited, tmp_path, monkeypatch):
    home, commands = ["--home", str(tmp_path / "ada")], []
    follow.prepare(invited("--group"), [*home, "--max-disk", "1GB"])
    unit = SimpleNamespace(file=tmp_path / "unit", install=lambda command, folder: commands.append(command))
    monkeypatch.setattr(service, "service_of", lambda *_: unit)
    assert service.main(["install", *home, "--hours", "1-2"]) == 0
    config, following = follow.prepare([], shlex.split(commands[0]["env"][ARGUMENTS_VARIABLE]))
    assert commands[0]["args"][1:] == ["-P", "-m", "swarm", "follow"]
    assert (config.hours, following.consent.max_disk) == ("1-2", 10**9)


@pytest.mark.slow
def test_a_member_has_neither_torch_nor_the_hub_login(tmp_path):
    (tmp_path / "token").write_text("hf_stored")
    environ = {"HF_HOME": str(tmp_path), "HF_TOKEN": "hf_given", "SWARM_REWARD": "mine.py:score"}
    allowed = peer_process(PeerConfig(), peer_environment(environ, Consent(use_hub_login=True)))["env"]
    assert allowed.keys() - {"PYTHONPATH"} == {"HF_HOME", "HF_TOKEN"}
    program = (
        "import sys, swarm.cli.join as join; "
        "join.is_for_group(['x']); import swarm.groups.follower, huggingface_hub; "
        "print('torch' in sys.modules, huggingface_hub.get_token())"
    )
    environ = peer_environment(environ, Consent())
    done = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True)
    assert done.stdout == b"False None\n", done.stderr


class Member:
    """A follower whose letters come from the test, and whose peers are shell scripts."""

    def __init__(self, invitation, home, monkeypatch, *options):
        self.started, self.script, self.events, self.stop = [], "exec sleep 60", [], SimpleNamespace(asked=False)
        for name in ("TICK_S", "CHECK_LIMITS_S", "RETRY_S"):
            monkeypatch.setattr(follower, name, 0.01)
        monkeypatch.setattr(follower, "hub_cache_bytes", lambda: 0)
        monkeypatch.setattr(follower, "peer_process", self._process)
        monkeypatch.setattr(LetterPoller, "run_forever", lambda *_, **__: asyncio.sleep(3600))
        config, following = follow.prepare(invitation, ["--home", str(home), *options])
        self.follower = follower.GroupMember(config, following, self.stop, self.events.append, once=False)

    def _process(self, config, environ):
        self.started.append(config)
        return {"args": ["sh", "-c", self.script], "env": environ}

    def send(self, run_id, *, start=0):
        self.follower._on_letter(Letter(number=1, start=start, run_id=run_id, invitation=WORD))

    async def until(self, condition):
        for _ in range(3000):
            if condition():
                return
            await asyncio.sleep(0.01)
        pytest.fail(str(self.events))

    def play(self, scenario):
        async def both():
            await asyncio.wait_for(asyncio.gather(self.follower.run(), scenario()), 60)

        asyncio.run(both())


def test_a_member_moves_to_each_new_run_retries_a_crash_and_stops_with_its_peer(invited, tmp_path, monkeypatch):
    member = Member(invited("--group"), tmp_path / "ada", monkeypatch)

    async def scenario():
        member.send(FIRST)
        await member.until(lambda: len(member.started) == 1)
        member.script = "test -e crashed || { touch crashed; exit 1; }"
        member.send(SECOND)
        await member.until(lambda: load_following(tmp_path / "ada").done)
        member.script = f"exit {restart.STOPPED_BY_USER}"
        member.send(SECOND, start=1)

    member.play(scenario)
    assert [config.run_id for config in member.started] == [FIRST, SECOND, SECOND, SECOND] and member.stop.asked
    assert {(config.data, config.reward) for config in member.started} == {(None, None)}


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "option, name",
    [("--max-download", "objects/text-0"), ("--max-download", "objects/tokenizer-0"), ("--max-disk", "checkpoints")],
)
def test_a_member_leaves_a_run_that_exceeds_a_limit(invited, tmp_path, monkeypatch, option, name):
    member = Member(invited("--group"), tmp_path / "ada", monkeypatch, option, "100kB")
    folder = f"../runs/{FIRST}/{name}"
    member.script = f"mkdir -p {folder}; head -c 200000 /dev/zero > {folder}/file; exec sleep 60"

    async def scenario():
        member.send(FIRST)
        await member.until(lambda: any(event.kind == "warning" and option in event.text for event in member.events))
        member.follower._on_letter(Letter(number=2, refusal="its owner has removed you"))

    with pytest.raises(NotAdmitted, match="has removed you"):
        member.play(scenario)
    assert len(member.started) == 1


def test_a_run_that_ends_while_the_peer_starts_is_no_failure(invited, tmp_path, monkeypatch):
    member = Member(invited("--group"), tmp_path / "ada", monkeypatch)

    async def scenario():
        member.send(FIRST)
        await member.until(lambda: member.started)
        member.follower._on_letter(Letter(number=2, run_id=FIRST))
        await member.until(lambda: "the last one is finished" in member.events[-1].text)
        member.stop.asked = True

    member.play(scenario)
    assert len(member.started) == 1 and not any(event.kind == "warning" for event in member.events)


@pytest.mark.parametrize(("has_left", "answers"), [(True, 21), (False, 5)])
def test_a_closed_runs_peer_is_told_to_stop_unless_its_ending_advances(
    invited, tmp_path, monkeypatch, has_left, answers
):
    """Each answer takes a minute, and the peer advances during the first 16."""
    member, minutes = Member(invited("--group"), tmp_path / "ada", monkeypatch), []

    def status(*_):
        minutes.append(len(minutes))
        return {"has_left": has_left, "advances": min(len(minutes), 16)}

    async def scenario():
        member.send(FIRST)
        await member.until(lambda: member.started)
        (folder := tmp_path / "ada" / "runs" / FIRST).mkdir(parents=True)
        (folder / "run.json").touch()
        member.follower._on_letter(Letter(number=2, run_id=FIRST))
        await member.until(lambda: "the last one is finished" in member.events[-1].text)
        member.stop.asked = True

    monkeypatch.setattr(follower, "status_in_run", status)
    monkeypatch.setattr(follower.operations, "time", SimpleNamespace(monotonic=lambda: 60.0 * len(minutes)))
    member.play(scenario)
    assert len(minutes) == answers


def test_a_member_starts_nothing_outside_its_hours(invited, tmp_path, monkeypatch):
    hour = (time.localtime().tm_hour + 12) % 24
    member = Member(invited("--group"), tmp_path / "ada", monkeypatch, "--hours", f"{hour}-{hour + 1}")

    async def scenario():
        member.send(FIRST)
        await member.until(lambda: any(event.kind == "activity" and event.state == "paused" for event in member.events))
        member.stop.asked = True

    member.play(scenario)
    assert member.started == []
