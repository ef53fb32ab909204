"""Who is asked about a relay, what is remembered, and what an invitation says. Nothing here starts iroh."""

import io
import sys
import tarfile

import pytest

from swarm.cli import invite
from swarm.config import PeerConfig
from swarm.config.relay import is_relay_choice
from swarm.events import Bus
from swarm.home.home import Home
from swarm.network.access.invitation_word import decode_invitation
from swarm.network.nat.own_relay import OwnRelay
from swarm.network.nat.relay_choice import RELAY_FILE, chosen_relay
from swarm.network.wire.maddr import forwarders_in, is_forwarded, peer_id_of
from swarm.network.wire.relay_address import relay_in, through_relay
from tests.swarm.network_support import RUN
from tests.unit.cli.test_invite import ADDRESS, make_home

PEER, URL = peer_id_of(ADDRESS), "https://relay.example.org:443"


@pytest.fixture
def invited(tmp_path, capsys, monkeypatch):
    """Returns the relay in a new invitation, and the text around its line. With an answer, it runs in a terminal."""
    make_home(tmp_path)

    def run(*options, answer=None):
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        for stream in ("stdin", "stdout", "stderr"):
            monkeypatch.setattr(f"sys.{stream}.isatty", lambda: answer is not None)
        assert invite.main(["--home", str(tmp_path), "--short", *options]) == 0
        output, text = capsys.readouterr()
        return relay_in(decode_invitation(output.split()[2]).maddrs), " ".join(text.split())

    return run


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("answer", "relay"), [("y\n", "public"), ("\n", "")])
def test_the_owner_is_asked_once_and_the_friend_is_told(invited, answer, relay):
    assert invited()[0] == "", "a script is not asked"
    chosen, question = invited(answer=answer)
    assert chosen == relay and all(words in question for words in ("n0", "IP addresses", "router", "[y/N]"))
    chosen, message = invited(answer="y\n")
    assert chosen == relay and "[y/N]" not in message and ("may ask your router" in message) == bool(relay)
    assert [invited(*words)[0] for words in (["--relay", URL], ["--group"], ["--relay", "off"])] == [URL, URL, ""]


@pytest.mark.parametrize("host", ["8.8.8.8", "127.0.0.1"])
def test_a_public_peer_and_one_on_loopback_are_not_asked(invited, tmp_path, host):
    with Home.open(tmp_path) as home:
        home.remember_join_maddrs([f"/ip4/{host}/tcp/9/p2p/{PEER}"])
    assert invited(answer="y\n")[0] == ""


@pytest.mark.slow_repeats
@pytest.mark.parametrize("options", [[], ["--group", "--relay", URL]])
def test_every_invitation_says_how_to_install(invited, tmp_path, monkeypatch, options):
    monkeypatch.setattr("swarm.host.libraries.installation._origin", lambda: "")
    assert "tar xf my-swarm.tar.gz; my-swarm/scripts/install join 1" in invited(*options)[1]
    with tarfile.open(tmp_path / "my-swarm.tar.gz") as archive:
        assert {"my-swarm/scripts/install", "my-swarm/swarm/ui/page.html"} <= set(archive.getnames())
    monkeypatch.setattr("swarm.host.libraries.installation._origin", lambda: "git@git.example:ada/swarm")
    assert "git clone https://git.example/ada/swarm my-swarm; my-swarm/scripts/install join 1" in invited(*options)[1]


def test_a_missing_library_is_reported_before_the_choice_is_stored(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "iroh", None)
    assert invite.main(["--home", str(make_home(tmp_path)[0]), "--relay", URL]) == 2
    assert "needs the package iroh" in capsys.readouterr().err and not chosen_relay(tmp_path)


def test_the_relay_of_an_invitation_applies_to_its_run_only_and_never_against_a_refusal(tmp_path):
    def own(run_id=RUN.run_id, **options):
        return OwnRelay(PeerConfig(**options), home, run_id, Bus(print))

    with Home.open(tmp_path) as home:
        own(initial_peers=[through_relay(PEER, URL)]).save(home.run_folder(RUN.run_id))
        assert (own().relay, own("other-0123456789ab").relay, own(relay="public").relay) == (URL, "", "public")
        assert own(relay="off").relay == own(initial_peers=[through_relay(PEER, URL)]).relay == ""


@pytest.mark.parametrize("relay", ["public", URL, "http://192.0.2.1:3340", ""])
def test_a_relayed_address_is_a_forwarded_one_without_a_forwarder(relay):
    maddr = through_relay(PEER, relay)
    assert (relay_in([maddr]), peer_id_of(maddr), is_forwarded(maddr), forwarders_in([maddr])) == (
        relay,
        PEER,
        True,
        [],
    )


@pytest.mark.parametrize(
    "text", ["", "on", "a.org", "ftp://a", "http://a:0", "http://a:70000", "http://a/b", "http://a..b"]
)
def test_an_invalid_choice_is_refused_and_is_no_consent(tmp_path, text):
    (tmp_path / RELAY_FILE).write_text(text)
    assert not is_relay_choice(text) and not chosen_relay(tmp_path)
