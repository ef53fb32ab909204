"""`swarm invite` and `swarm identity`, on home folders."""

import dataclasses
import json
import shlex
import stat
import subprocess
import sys
import time

import pytest

from swarm.cli import identity, invite
from swarm.config import AccessConfig, DataConfig, ModelConfig, PeerConfig
from swarm.errors import ConfigError
from swarm.home.address_key import key_in, with_key
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run
from swarm.launch.run_choice import with_owner
from swarm.network.access.tickets import MAX_USES, decode, encode
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import through, who_can_join
from swarm.peer.invitations.access_file import accept_ticket, own_ticket, save_ticket
from swarm.peer.invitations.invitation import describe_run
from swarm.peer.invitations.inviting import describe_upload, may_invite
from tests.join_support import join_config
from tests.swarm.network_support import RUN, key

ADDRESS = f"/ip4/192.168.1.7/tcp/31337/p2p/{key('owner').peer_id}"
OTHER = f"/ip4/192.168.1.8/tcp/31337/p2p/{key('other').peer_id}"


def make_home(folder, *, join="invite", seed=b"\1" * 32, owner=None):
    """The home folder of a peer that has been in a run; returns (folder, run)."""
    with Home.open(folder) as home:
        home.replace_key(seed)
        run = dataclasses.replace(RUN, access=AccessConfig(owner=owner or Keypair(seed).peer_id, join=join))
        save_run(run, home)
        home.remember_join_maddrs([ADDRESS])
        home.remember([OTHER])
    return folder, run


def invited(capsys, folder, *options):
    """(words of the line, its ticket, its secret)"""
    assert invite.main(["--home", str(folder), *options]) == 0
    words = shlex.split(capsys.readouterr().out)
    return words, *decode(words[-1])


def refused(capsys, command, *arguments):
    assert command.main([str(argument) for argument in arguments]) != 0
    return capsys.readouterr().err


@pytest.mark.slow
def test_the_command_does_not_wait_for_torch(tmp_path):
    command = [sys.executable, "-X", "importtime", "-m", "swarm", "invite", "--home", str(make_home(tmp_path)[0])]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("swarm join") and "torch" not in done.stderr.split()


def test_an_invitation_is_a_whole_command(tmp_path, capsys):
    folder, run = make_home(tmp_path)
    with Home.open(folder):  # while the peer runs
        words, ticket, secret = invited(capsys, folder, "--uses", "3", "--expires", "12h")
    assert words[:-1] == ["swarm", "join", "--initial-peers", ADDRESS, OTHER, "--ticket"]
    (grant,) = ticket.grants
    assert ticket.run_id == run.run_id and Keypair(secret).peer_id == grant.key
    assert (grant.kind, grant.uses) == ("member", 3) and abs(grant.date - time.time() - 12 * 3600) < 60
    assert invited(capsys, folder)[2] != secret


def test_an_invitation_for_a_crowd_has_all_its_uses(tmp_path, capsys):
    folder, _ = make_home(tmp_path)
    assert invited(capsys, folder, "--uses", str(MAX_USES))[1].grants[0].uses == MAX_USES == invite.MAX_INVITED


def test_an_invitation_leads_through_the_rendezvous_peer_to_this_peer_and_one_more(tmp_path, capsys):
    folder, _ = make_home(tmp_path)
    public = f"/ip4/8.8.8.8/tcp/31337/p2p/{key('public').peer_id}"
    mine, friends = through(public, key("owner").peer_id), through(public, key("friend").peer_id)
    with Home.open(folder) as home:
        home.remember_join_maddrs([ADDRESS, mine])
        home.remember([through(key(name).peer_id, key("friend").peer_id) for name in ("unknown", "public")])
    assert invited(capsys, folder)[0][3:-2] == [ADDRESS, mine, friends]
    assert who_can_join([ADDRESS, mine]) == "" and "--rendezvous" in who_can_join([ADDRESS])


def test_a_delegate_invites_members_and_a_member_nobody(tmp_path, capsys):
    (owners, run), friend, friends_friend = make_home(tmp_path / "owner"), key("friend"), key("another")
    owner = run.access.owner
    _, invitation, secret = invited(capsys, owners, "--role", "delegate")
    ticket = invitation.grant(Keypair(secret), "peer", friend.peer_id, date=time.time())
    folder, _ = make_home(tmp_path / "friend", seed=friend._seed, owner=owner)
    assert "only for people who were invited" in refused(capsys, invite, "--home", folder)
    keep(folder, ticket)
    _, invitation, secret = invited(capsys, folder)
    assert invitation.chain == ("delegate", "peer", "member")
    assert may_invite(run, Home.open(folder, exclusive=False), friend.peer_id)
    assert may_invite(run, Home.open(owners, exclusive=False), owner)
    assert "only its owner can" in refused(capsys, invite, "--home", folder, "--role", "delegate")
    folder, _ = make_home(tmp_path / "another", seed=friends_friend._seed, owner=owner)
    keep(folder, invitation.grant(Keypair(secret), "peer", friends_friend.peer_id, date=time.time()))
    assert "only its owner and delegates can" in refused(capsys, invite, "--home", folder)
    assert not may_invite(run, Home.open(folder, exclusive=False), friends_friend.peer_id)


def keep(folder, ticket):
    with Home.open(folder) as home:
        save_ticket(home, ticket)


def test_a_friend_s_peer_makes_its_ticket_once(tmp_path, capsys):
    folder, run = make_home(tmp_path / "owner")
    words, invitation, secret = invited(capsys, folder)
    friend, now = key("friend"), time.time()
    with Home.open(tmp_path / "friend") as home:
        ticket = accept_ticket(f" {words[-1].upper()}\n", home, friend, now=now)
        assert ticket.holder == friend.peer_id and ticket.grants[:-1] == invitation.grants
        save_ticket(home, ticket)
        for word in (words[-1], encode(ticket)):
            assert accept_ticket(word, home, friend, now=now + 1e7) == ticket, "it came in time, and stays"
        assert accept_ticket(words[-1], home, Keypair(b"\1" * 32), now=now).chain == (), "the owner needs none"
        for keypair, word, at, why in (
            (key("another"), encode(ticket), now, "for another peer"),
            (key("another"), words[-1], now + 1e7, "expired"),
            (friend, words[-1][:-9], now, "damaged"),
            (friend, "", now, "damaged"),
        ):
            with pytest.raises(ConfigError, match="--ticket cannot be used") as caught:
                accept_ticket(word, home, keypair, now=at)
            assert why in caught.value.why and caught.value.do
    assert secret and run.run_id == ticket.run_id


def test_the_line_for_an_open_run_has_its_key_and_no_ticket(tmp_path, capsys):
    folder, _ = make_home(tmp_path, join="open")
    assert invite.main(["--home", str(folder)]) == 0
    words = capsys.readouterr().out.split()
    assert key_in(words) and words[-2:] == [with_key(maddr, key_in(words)) for maddr in (ADDRESS, OTHER)]
    assert invite.main(["--home", str(folder)]) == 0
    assert capsys.readouterr().out.split() == words


@pytest.mark.parametrize("wrong", [
    ["--uses", "0"], ["--uses", "50001"], ["--uses", "x"], ["--expires", "7"], ["--expires", "0d"], ["--role", "owner"],
    ["--expires", "9999d"],
])  # fmt: skip
def test_mistakes_on_the_command_line(wrong):
    with pytest.raises(SystemExit) as end:
        invite.main(wrong)
    assert end.value.code == 2


def test_without_a_run_or_an_address_there_is_nothing_to_join(tmp_path, capsys):
    assert "no home folder" in refused(capsys, invite, "--home", tmp_path / "none")
    with Home.open(tmp_path) as home:
        assert "start a run first" in refused(capsys, invite, "--home", tmp_path)
        save_run(RUN, home)
    assert "start it once" in refused(capsys, invite, "--home", tmp_path)


def test_starter_owns_the_run():
    run = dataclasses.replace(RUN, access=AccessConfig(join="invite"))
    mine = with_owner(run, key("a").peer_id)
    assert mine.access == AccessConfig(owner=key("a").peer_id, join="invite")
    assert with_owner(mine, key("a").peer_id) == mine
    with pytest.raises(ConfigError, match="belongs to another peer"):
        with_owner(mine, key("b").peer_id)


# --- identity


def test_an_identity_comes_back_with_its_tickets(tmp_path, capsys):
    _, run = make_home(tmp_path / "owner")
    _, invitation, secret = invited(capsys, tmp_path / "owner")
    friend, file = key("friend"), tmp_path / "me.json"
    old, _ = make_home(tmp_path / "old", seed=friend._seed, owner=run.access.owner)
    keep(old, invitation.grant(Keypair(secret), "peer", friend.peer_id, date=time.time()))
    assert identity.main(["export", str(file), "--home", str(old)]) == 0
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert "Anyone with this file can act as you" in (said := capsys.readouterr()).err and friend.peer_id in said.out
    new = tmp_path / "new"
    assert identity.main(["import", str(file), "--home", str(new)]) == 0
    with Home.open(new) as home:
        assert home.key_bytes() == friend._seed and home.last_run_id == run.run_id
        assert own_ticket(run, home, friend.peer_id).holder == friend.peer_id
        assert "is in use" in refused(capsys, identity, "import", file, "--home", new)


def test_no_identity_is_replaced_by_accident(tmp_path, capsys):
    one, two, file = make_home(tmp_path / "one")[0], make_home(tmp_path / "two", seed=b"\2" * 32)[0], tmp_path / "me"
    assert identity.main(["export", str(file), "--home", str(one)]) == 0
    assert "--force" in refused(capsys, identity, "export", file, "--home", two)
    assert "another identity" in refused(capsys, identity, "import", file, "--home", two)
    assert Home.open(two, exclusive=False).key_bytes() == b"\2" * 32
    assert identity.main(["import", str(file), "--home", str(one)]) == 0, "it is the same"
    assert identity.main(["import", str(file), "--home", str(two), "--force"]) == 0
    assert Home.open(two, exclusive=False).key_bytes() == b"\1" * 32
    assert identity.main(["export", str(file), "--home", str(two), "--force"]) == 0


def test_invalid_identity_file_is_refused(tmp_path, capsys):
    one, file = make_home(tmp_path / "one")[0], tmp_path / "me"
    assert identity.main(["export", str(file), "--home", str(one)]) == 0
    good = json.loads(file.read_text())
    for wrong in (
        {**good, "key": "00" * 32},
        {**good, "key": "00"},
        {**good, "key": None},
        {**good, "tickets": ["x"]},
        [],
        7,
        {**good, "swarm_identity": 2},
        {},
    ):
        file.write_text(json.dumps(wrong))
        assert "is not an identity file" in refused(capsys, identity, "import", file, "--home", tmp_path / "two")
    assert "cannot read" in refused(capsys, identity, "import", tmp_path / "none", "--home", tmp_path / "two")
    assert not (tmp_path / "two").exists()
    (tmp_path / "empty").mkdir()
    assert "no identity" in refused(capsys, identity, "export", file, "--home", tmp_path / "empty", "--force")


def test_default_home_is_the_peers_home(monkeypatch):
    monkeypatch.delenv("SWARM_HOME", raising=False)
    assert str(invite.make_parser().parse_args([]).home) == PeerConfig().home
    monkeypatch.setenv("SWARM_HOME", "/elsewhere")
    assert str(invite.make_parser().parse_args([]).home) == "/elsewhere"


@pytest.mark.slow_repeats
@pytest.mark.parametrize("share_text", [False, True])
def test_the_line_asks_for_text_only_where_it_is_not_shared(tmp_path, capsys, monkeypatch, share_text):
    folder, run = make_home(tmp_path)
    with Home.open(folder) as home:
        save_run(dataclasses.replace(run, data=DataConfig(files=["notes"]), share_text=share_text), home)
    assert invite.main(["--home", str(folder)]) == 0
    piped = capsys.readouterr()
    assert "You need swarm 0.10. To install or update it" in piped.err
    assert "--data" not in piped.out and ("--data FOLDER" in piped.err) != share_text
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert invite.main(["Ada L", "--home", str(folder)]) == 0
    shown = capsys.readouterr()
    assert shown.err.startswith("--- Send this message to Ada L: -") and "Send this" not in piped.err
    friend = join_config(shlex.split(shown.out))
    assert (friend.name, friend.data) == ("Ada L", None if share_text else "FOLDER") and friend.ticket
    assert "a name is for one person" in refused(capsys, invite, "ada", "--uses", "2", "--home", folder)


def test_an_installed_wheel_does_not_point_to_a_script_that_it_lacks(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("swarm.host.libraries.installation._origin", lambda: "")
    monkeypatch.setattr("swarm.host.libraries.installation._project_folder", lambda: None)
    assert invite.main(["--home", str(make_home(tmp_path)[0])]) == 0
    said = capsys.readouterr().err
    assert "scripts/" not in said and "the package that I installed" in said


@pytest.mark.parametrize(
    ("files", "names"),
    [
        (["~/litbank/*.txt", "grimm/**/*.txt"], ""),
        (["a/*.txt", "a/*.md", "b/c.csv"], " on data, c.csv"),
        (["~/*"], ""),
    ],
)
def test_a_new_model_is_described_by_its_name_size_and_sources(files, names):
    model = ModelConfig(config={"model_type": "llama"})
    run = dataclasses.replace(RUN, name="novels", model=model, data=DataConfig(files=files))
    assert describe_run(run, 230_000) == f"novels (llama, 230k parameters){names}"


def test_a_model_that_is_named_after_its_text_has_that_name_once():
    model = ModelConfig(config={"model_type": "llama", "tie_word_embeddings": False})
    run = dataclasses.replace(RUN, name="novels", model=model, data=DataConfig(files=["~/novels"]))
    assert describe_run(run, 230_000) == "novels (llama, 230k parameters)"
    run = dataclasses.replace(run, tokenizer="~/.swarm/models/new-1/novels")
    assert describe_run(run, 230_000) == "a model of 230k parameters"


@pytest.mark.parametrize(
    ("round_bytes", "progress", "expected"),
    [
        (100_000, {}, "about 15 MB for the whole run"),
        (100_000, {"daily_bytes": 108 * 10**9, "seconds_left": None}, "about 15 MB for the whole run"),
        (100_000, {"daily_bytes": 25 * 10**9, "seconds_left": 10**6}, "about 25 GB a day"),
        (100_000, {"daily_bytes": 24 * 10**9, "seconds_left": 3600}, "about 1 GB for the rest of the run"),
        (3 * 10**9, {}, "up to 54 GB a day at 10 Mbit/s"),
    ],
)
def test_the_upload_is_forecast_before_the_speed_is_known(tmp_path, round_bytes, progress, expected):
    averaging = dataclasses.replace(RUN.averaging, tokens_per_round=RUN.train.total_tokens // 100)
    store = RunStore(tmp_path)
    store.round_bytes.write(str(round_bytes))
    assert describe_upload(dataclasses.replace(RUN, averaging=averaging), store, progress) == expected
