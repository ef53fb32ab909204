"""Friends with different hours pass the model on, without a mailbox."""

import contextlib
import shutil
import subprocess
import sys
import threading
import time

import psutil
import pytest

from swarm.averaging import takeover
from swarm.cli import limits, remove
from swarm.cli import run as run_command
from swarm.config import PeerConfig
from swarm.errors import JoinError, NotAdmitted, StateError
from swarm.events import HANDOVER, Bus
from swarm.features import run_callbacks
from swarm.home.address_key import with_key
from swarm.home.control_socket import ask_peer
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.peer.hours import checkpoints, resting
from swarm.peer.hours.callback import HoursCallback
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.join.company_file import load_company
from swarm.peer.model_participant import Participant
from swarm.peer.steering import Steering
from swarm.peer.supervision.peer_signals import Stop
from swarm.store import pull
from swarm.store.models import stored_progress
from tests.cheap_peers import cheap_peers
from tests.full_disk import FullDisk
from tests.swarm.support import Swarm, own_ports, wait_until
from tests.swarm.test_mailbox_runs import write_private_run
from tests.unit.inference.support import adapted

WAIT_S = 120.0
pytestmark = pytest.mark.slow


def hours_in(hours):
    """One hour that begins so many hours from now."""
    return "-".join(time.strftime("%H:%M", time.localtime(time.time() + 3600 * one)) for one in (hours, hours + 1))


def invitation_from(folder):
    home = Home.open(folder, exclusive=False)
    words = invite_line(home, saved_run(home), until=time.time() + 3600).command.split()
    return words[words.index("--initial-peers") :]


def test_what_a_resting_peer_needs_loads_without_torch():
    modules = "swarm.peer.process, swarm.shared_data.resting_text, swarm.observer"
    program = f"import sys, {modules}; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0


@pytest.mark.nightly
def test_a_newcomer_takes_over_from_a_resting_peer_and_hands_back_before_she_switches_off(tmp_path, capsys):
    def wait_for(condition, what):
        swarm.wait_for(condition, timeout_s=WAIT_S, what=what)

    def says(peer, text):
        with contextlib.suppress(Exception):  # Its process is being replaced.
            return text in ask_peer(peer.home, "status")["handover"]

    with Swarm(tmp_path) as swarm:
        listen = "--listen", f"/ip4/127.0.0.1/tcp/{own_ports()}"
        owner = swarm.start_peer("--new-swarm", "--run", write_private_run(tmp_path), "--name", "owner", *listen)
        wait_for(lambda: owner.tips, "the owner's first round")
        line = invitation_from(owner.home)
        assert limits.main(["--hours", hours_in(6), "--home", str(owner.home)]) == 0
        wait_for(lambda: says(owner, "you have the newest model; you train next, at"), "the owner's rest")
        owners_tokens = owner.last("progress", "tokens")
        assert "handover: you have the newest model" in "\n".join(ask_peer(owner.home, "status")["lines"])

        ada = swarm.start_peer(*line, "--name", "ada", "--data", str(tmp_path))
        wait_for(lambda: ada.tips and says(ada, "owner trains next"), "ada's first round")
        wait_for(lambda: says(owner, "ada has the newest model"), "the owner's view of ada")
        assert ada.last("progress", "peers") == 1, "a resting peer is not counted"
        process = psutil.Process(owner.process.pid)
        assert not [one.path for one in process.memory_maps() if "torch" in one.path]
        assert sum(one.memory_info().rss for one in [process, *process.children(recursive=True)]) < 200e6

        ada.process.terminate()
        wait_for(lambda: "left" in ada.newest, "ada's exit")
        assert ada.process.wait(WAIT_S) == 0
        owner.tips.clear()
        assert limits.main(["--hours", "off", "--home", str(owner.home)]) == 0
        wait_for(lambda: owner.tips, "the owner's next round")
        assert owner.last("progress", "swarm_tokens") >= owners_tokens + ada.last("progress", "tokens")
        assert not owner.warnings and not ada.warnings


class Friend:
    """One home folder, whose peer trains or rests within the process of the test."""

    def __init__(self, folder, name):
        self.name = name
        self.home = Home.open(folder / name)
        self.events = []
        self.participant = self.hours = None

    def _prepare(self, **options):
        self.switch_off()
        usual = {"listen": ["/ip4/127.0.0.1/tcp/0"], "device": "cpu", "threads": 1, "mdns": "off"}
        config = PeerConfig(home=str(self.home.path), name=self.name, **usual | options)
        bus = Bus()
        bus.listen(self.events.append)
        self.steering = Steering(config, self.home.path)
        callbacks = run_callbacks()
        self.hours = HoursCallback(self.home, bus, self.steering, Stop(), callbacks)
        return config, bus, [self.hours, *callbacks]

    def join(self, **options):
        config, bus, callbacks = self._prepare(**options)
        participant = Participant(config, self.home, bus, callbacks)
        participant.join()
        self.participant = participant
        participant.start_averaging()
        return self

    def train(self, tokens=2000):
        """Train and leave. Returns the tokens that the run then has."""
        participant = self.participant
        goal = min(participant.swarm_tokens() + tokens, participant.averager.total_tokens())
        participant.start_training()
        wait_until(lambda: participant.swarm_tokens() >= goal, timeout_s=WAIT_S, what="training")
        participant.leave()
        return participant.swarm_tokens()

    def rest(self, starts_in=6, **options):
        self._prepare(hours=hours_in(starts_in), **options)
        self.hours.rest_if_due()
        return self

    def switch_off(self):
        if self.participant is not None:
            self.participant.close()
            self.participant = None
        if self.hours is not None:
            self.hours.end_rest()

    def invitation(self):
        """The options of a friend's join command, with this peer's present addresses."""
        network = self.hours._resting.network
        maddrs = [with_key(maddr, network.membership.keys.printed) for maddr in network.maddrs]
        return {"initial_peers": maddrs, "ticket": invitation_from(self.home.path)[-1] if self.run.is_private else None}

    @property
    def run(self):
        return saved_run(self.home)

    @property
    def store(self):
        return self.home.run_store(self.run.run_id)

    @property
    def tokens(self):
        return stored_progress(self.store, self.run).tokens

    @property
    def company(self):
        return list((load_company(self.store).peers or {}).values())

    @property
    def is_waiting(self):
        return self.participant.company.company.is_returning

    def said(self, kind):
        return " | ".join(event.text for event in self.events if kind in (event.kind, getattr(event, "name", "")))


@pytest.fixture
def club(folder, tmp_path, monkeypatch):
    """Makes friends. The first one starts the run, trains, and rests."""
    monkeypatch.setattr(takeover, "GAP_S", 1.0)
    monkeypatch.setattr(resting, "RECORDS_S", 1.1)
    friends = []

    def make(name, changes=(), **train):
        friends.append(friend := Friend(folder, name))
        if name == "owner":
            friend.join(new_swarm=True, run=write_private_run(tmp_path, changes, **train)).train()
            friend.rest()
        return friend

    with cheap_peers():
        yield make
        for friend in friends:
            friend.switch_off()
            friend.home.close()


def eventually(condition, what="it"):
    wait_until(condition, timeout_s=WAIT_S, what=what)


def test_a_resting_peer_obeys_removals_and_withheld_text_and_gives_a_stranger_nothing(club, tmp_path):
    owner = club("owner")
    ada = club("ada").join(**owner.invitation())
    ada.train()
    bobs_line = owner.invitation()
    ada.rest(starts_in=3)
    with pytest.raises(NotAdmitted, match="only for people who were invited"):
        club("stranger").join(initial_peers=ada.hours._resting.network.maddrs)

    (tmp_path / "text.txt").write_text("The owner has deleted nearly all of the text.")
    eventually(lambda: ada.store.schedule().number and 'withholds_text":true' in ada.store.amendment.read_text())
    bob = club("bob")
    with pytest.raises(JoinError, match="no peer has sent the shared text"):
        bob.join(**bobs_line, join_timeout_s=2.0)
    assert not list(bob.home.path.rglob("*.chunk")) and not bob.store.validation.exists()

    owner.home.remember([*ada.hours._resting.network.maddrs])
    assert remove.main(["ada", "--home", str(owner.home.path), "--join-timeout-s", "2"]) == 0
    with pytest.raises(NotAdmitted, match="removed from this run"):
        eventually(ada.hours.rest_if_due)


@pytest.mark.nightly
def test_a_newcomer_gets_a_model_from_a_folder_from_a_resting_friend_while_the_owner_is_off(club, tmp_path):
    owner = club("owner", adapted(tmp_path / "model") | {"tokenizer": str(tmp_path / "model")})
    shutil.rmtree(tmp_path / "model")
    ticket = owner.invitation()["ticket"]
    ada = club("ada").join(**owner.invitation())
    owner.switch_off()
    tokens = ada.train()
    ada.rest()
    bob = club("bob").join(initial_peers=ada.hours._resting.network.maddrs, ticket=ticket)
    assert not bob.is_waiting and bob.participant.swarm_tokens() == tokens and ada.company == ["bob"]
    assert bob.train() > tokens and not bob.said("warning")
    assert set(bob.participant.contributors()[1].values()) == {"owner", "ada", "bob"}


@pytest.fixture
def three(club):
    """Each has trained once. The owner and ada rest, and bob is about to."""
    owner = club("owner")
    ada = club("ada").join(**owner.invitation())
    ada.train()
    ada.rest(starts_in=3)
    bob = club("bob").join(**owner.invitation())
    bob.train()
    return owner, ada, bob


@pytest.mark.nightly
def test_only_the_friend_who_trains_next_gets_the_model_and_a_broken_transfer_continues(three, monkeypatch):
    owner, ada, bob = three
    asked = []
    chunk = checkpoints.CheckpointSource.chunk

    async def break_once(source, link, header):
        asked.append((header["digest"], header["index"]))
        if len(asked) == 3:
            link.close("a fault")
        return await chunk(source, link, header)

    monkeypatch.setattr(checkpoints.CheckpointSource, "chunk", break_once)
    owners_tokens = owner.tokens
    bob.rest(starts_in=9)
    eventually(lambda: not ada.company and bob.company == ["ada"] == owner.company)
    assert ada.tokens == bob.tokens and owner.tokens == owners_tokens
    assert len(asked) - len(set(asked)) <= pull.PeerPull.window
    owner.hours.rest_if_due()
    assert "ada has the newest model; ada trains next, at " in owner.said(HANDOVER)

    ada.hours.hand_on()  # She will miss her day.
    assert owner.tokens == bob.tokens and ada.company == ["owner"]
    bob.switch_off()
    assert not owner.join().is_waiting


@pytest.mark.nightly
def test_a_friend_with_a_full_disk_is_passed_over_and_one_can_still_hand_on(three):
    owner, ada, bob = three
    bob.switch_off()
    with FullDisk(ada.home.path), FullDisk(bob.home.path, has_empty_files=True):
        bob.rest(starts_in=9)
        eventually(lambda: not owner.company)
    assert owner.tokens == bob.tokens > ada.tokens and bob.company == ["owner"]
    assert "cannot take the model over before its hours" in ada.said("warning")


@pytest.mark.nightly
def test_a_peer_that_waits_joins_again_once_the_last_one_rests(three):
    owner, ada, bob = three
    ada.switch_off()
    bob.switch_off()
    assert owner.join().is_waiting and not owner.hours.pause_reason(owner.participant)
    owner.home.remember([*bob.rest(initial_peers=[]).hours._resting.network.maddrs])
    eventually(lambda: owner.hours.pause_reason(owner.participant) == "to take over from bob")
    assert not owner.join().is_waiting and owner.tokens == bob.tokens


@pytest.mark.nightly
def test_the_owner_stops_a_run_while_all_rest_and_gets_the_newest_model(three):
    owner, ada, bob = three
    bob.rest(starts_in=1)
    assert run_command.main(["stop", "--home", str(owner.home.path), "--join-timeout-s", "2"]) == 0
    eventually(lambda: bob.store.schedule().is_stopped and ada.store.schedule().is_stopped)
    assert owner.join().participant.is_complete() and owner.tokens == bob.tokens


@pytest.mark.nightly
def test_the_owner_gets_the_newest_model_from_a_resting_member_before_removing_him(three):
    owner, ada, bob = three
    bob.rest(starts_in=1)
    eventually(lambda: "bob" in owner.store.names.read_text())
    assert remove.main(["bob", "--home", str(owner.home.path), "--join-timeout-s", "2"]) == 0
    assert owner.tokens == bob.tokens
    eventually(lambda: ada.tokens == bob.tokens and owner.company == ["ada"])


@pytest.mark.nightly
def test_a_pause_ends_a_slow_takeover(club):
    owner = club("owner").rest(max_upload=50_000)
    ada = club("ada")

    def pause_once_it_downloads():
        eventually(lambda: owner.hours._resting.model_asked_at > 0)
        ada.steering.pause()

    threading.Thread(target=pause_once_it_downloads).start()
    with pytest.raises(StateError, match="a pause has begun"):
        ada.join(**owner.invitation())
    assert ada.hours.should_join_again and not owner.company


@pytest.mark.nightly
def test_the_friend_who_completes_a_run_leaves_it_with_the_next_one(club):
    owner = club("owner", total_tokens=8000)
    ada = club("ada").join(**owner.invitation())
    assert ada.train(8000) >= 8000
    ada.participant.close()
    ada.hours.hand_on()
    assert owner.join().participant.is_complete()


@pytest.mark.nightly
def test_in_an_open_run_a_stranger_gets_the_model_but_cannot_make_others_wait(club):
    owner = club("owner", {"access": {"join": "open"}})
    with pytest.raises(NotAdmitted, match="has no key"):
        club("keyless").join(initial_peers=owner.hours._resting.network.maddrs)
    ada = club("ada").join(**owner.invitation())
    assert ada.is_waiting and ada.tokens == owner.tokens and not owner.company
    assert "only peers that have trained together" in ada.said("warning")


@pytest.mark.nightly
def test_a_stage_neither_takes_the_turn_nor_pretends_that_it_could(club):
    owner = club("owner")
    hours = hours_in(-0.5)
    ada = club("ada").join(**owner.invitation(), fragments="0:1", text_through_stages=True, hours=hours)
    assert not owner.company and "cannot take turns" in ada.said("warning")


@pytest.mark.nightly
def test_a_resting_peer_keeps_its_upload_limit_and_goes_offline_when_told(club):
    owner = club("owner").rest(max_upload=100_000)
    endpoint = owner.hours._resting.network.endpoint
    began = time.monotonic()
    club("ada").join(**owner.invitation())
    assert 300_000 < endpoint.bytes_sent < 100_000 * (time.monotonic() - began + 1)
    for silence, undo in [
        (owner.steering.pause, owner.steering.resume),
        (lambda: owner.steering.set_limits({"outside_hours": "offline"}), lambda: None),
    ]:
        assert owner.hours._resting is not None
        silence()
        owner.hours.rest_if_due()
        assert owner.hours._resting is None
        undo()
        owner.hours.rest_if_due()
