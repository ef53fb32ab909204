"""Friends who are never online together continue each other's work through the mailbox of a rendezvous peer."""

import json
import os
import shlex
import shutil
import time
import zlib
from pydoc_data.topics import topics

import pytest

from swarm.cli import evaluate, export, invite, remove
from swarm.cli import run as run_command
from swarm.data.shared.chunk_store import ChunkStore, split_cleaned
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.errors import NotAdmitted, PeerRefused
from swarm.mailbox import base_files, run_mailbox
from swarm.mailbox.client import MailboxClient
from swarm.mailbox.owner_mailbox import OwnerMailbox
from swarm.mailbox.store import MailboxStore
from swarm.peer.invitations.invitation import invite_line
from swarm.store.inputs import text_folder
from tests.features import deposit_work, reason_to_rejoin, start_rendezvous
from tests.full_disk import FullDisk
from tests.swarm.network_support import LOOPBACK, Nets
from tests.swarm.support import QUICK, Swarm, peers_in_process, wait_until, write_run
from tests.unit.data.test_late_exclusions import MARKS, SECRET, hidden_sheet
from tests.unit.inference.support import adapted
from tests.unit.shared_data.test_hidden_rows import trained as trained_text

WAIT_S = 120.0
TOTAL_TOKENS = 80_000
pytestmark = pytest.mark.slow


def write_private_run(folder, changes=(), **train):
    folder.mkdir(exist_ok=True)
    (folder / "text.txt").write_text("\n\n".join(topics.values()))
    settings = {"access": {"join": "invite"}, "share_text": True, "averaging": QUICK, "train": train}
    return str(write_run(folder, **settings | dict(changes)))


@pytest.mark.nightly
def test_two_friends_who_alternate_need_at_most_a_tenth_more_tokens_than_one_peer(tmp_path, capsys):
    def exported_loss(home):
        assert export.main([str(home / "model"), "--home", str(home)]) == 0
        capsys.readouterr()
        assert evaluate.main([str(home / "model"), "--home", str(home), "--json"]) == 0
        [score] = json.loads(capsys.readouterr().out)["held_out"]
        return score["nats_per_token"]

    with Swarm(tmp_path) as swarm:

        def shift(number, *arguments):
            peer = swarm.start_peer(*arguments, number=number)
            swarm.wait_for(lambda: "left" in peer.newest, timeout_s=WAIT_S, what="the end of a shift")
            assert peer.process.wait(WAIT_S) == 0 and not [text for text in peer.warnings if "discarded" in text]
            return peer

        rendezvous = swarm.start_peer("--role", "rendezvous", "--mailbox", "50MB", number=9)
        swarm.wait_for(lambda: "ready" in rendezvous.newest, timeout_s=WAIT_S, what="the rendezvous peer")
        file = write_private_run(tmp_path / "shifts", total_tokens=TOTAL_TOKENS)
        start = ["--new-swarm", "--run", file, "--rendezvous", *rendezvous.last("ready", "maddrs")]
        alone = swarm.start_peer("--new-swarm", "--run", file, number=2)
        shifts = [shift(0, *start, "--until-tokens", str(TOTAL_TOKENS // 4))]
        assert invite.main(["--home", str(shifts[0].home)]) == 0
        line = shlex.split(capsys.readouterr().out)
        line = line[line.index("--initial-peers") :]
        line += ["--data", str(tmp_path / "shifts")]  # or the test's swarm would name a folder of its own
        shifts += [
            shift(1, *line, "--until-tokens", str(TOTAL_TOKENS // 2)),
            shift(0, *start, "--until-tokens", str(3 * TOTAL_TOKENS // 4)),
            shift(1, *line),
            shift(0, *start),
        ]
        trained = [peer.last("progress", "tokens") for peer in shifts]
        assert min(trained[:4]) > TOTAL_TOKENS / 8 and trained[4] == 0 and "complete" in shifts[4].newest
        swarm.wait_for(lambda: "left" in alone.newest, timeout_s=WAIT_S, what="the peer that trains alone")
    losses = exported_loss(shifts[0].home), exported_loss(alone.home)
    print(f"shifts: {trained} tokens, loss {losses[0]}; alone: {alone.last('progress', 'tokens')}, loss {losses[1]}")
    assert sum(trained) <= 1.1 * alone.last("progress", "tokens") and losses[0] <= 1.03 * losses[1]
    stored = b"".join(path.read_bytes() for path in (rendezvous.home / "mailbox").rglob("*") if path.is_file())
    assert len(stored) > 100_000 and b"__metadata__" not in stored and b"text.txt" not in stored


class Friends:
    """An owner, and a mailbox that is always online."""

    def __init__(self, nets, make, folder, *, quota=10**8, owners=(), changes=(), **options):
        self._make, self._folder = make, folder
        self.store, self.rendezvous = MailboxStore(folder / "mailbox", quota), nets.make("rendezvous")
        self.rendezvous.run(
            start_rendezvous(
                self.rendezvous,
                folder=nets._folder,
                listen=LOOPBACK,
                announce=[],
                mailbox=self.store,
                mailbox_owners=owners,
            )
        )
        file = write_private_run(folder, changes)
        self.owner = self.join("owner", new_swarm=True, run=file, rendezvous=self.rendezvous.maddrs, **options)
        self.owner.participant.start_averaging()

    def join(self, name, **config):
        peer = self._make(self._folder / name, name=name, **config)
        peer.join()
        return peer

    def invitation(self):
        return invitation_of(self.owner)


def invitation_of(owner):
    words = invite_line(owner.home, owner.participant.run, until=time.time() + 3600).command.split()
    return {"initial_peers": words[words.index("--initial-peers") + 1 : -2], "ticket": words[-1], "data": None}


@pytest.fixture
def friends(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(run_mailbox, "MAILBOX_POLL_S", 0.6)
    monkeypatch.setattr(run_mailbox, "DEPOSIT_S", 0.0)
    with Nets(folder) as nets, peers_in_process() as make:
        yield lambda **options: Friends(nets, make, tmp_path, **options)


def train(peer, tokens=3000):
    """Train, and write a checkpoint. The peer stays online."""
    participant, goal = peer.participant, peer.participant.swarm_tokens() + tokens
    participant.start_training()
    wait_until(lambda: participant.swarm_tokens() >= goal, timeout_s=WAIT_S, what="training")
    participant.leave()
    return peer.tips()


def warnings(peer):
    return " ".join(event.text for event in peer.events if event.kind == "warning")


@pytest.mark.nightly
def test_a_mailbox_that_is_found_on_a_full_disk_is_recorded_once_there_is_room(friends, tmp_path):
    peer = friends().owner.participant
    marker = peer.entry.store.mailbox_found
    marker.delete()
    with FullDisk(marker.path):
        mailbox = run_mailbox.RunMailbox(peer.network, peer.entry.store, peer.bus.emit)
        said = []
        peer.bus.listen(said.append)
        peer.network.run(mailbox.look())
        wait_until(lambda: "mailbox-found: the disk is full" in str(said), timeout_s=WAIT_S, what="a warning")
    wait_until(marker.exists, timeout_s=WAIT_S, what="the marker")


def test_a_killed_peers_work_and_the_owners_changes_reach_a_friend_who_has_met_nobody(friends):
    group = friends()
    owner, line, bobs_line = group.owner, group.invitation(), group.invitation()
    tips, mailbox = train(owner), owner.participant.entry.remote.mailbox
    tokens = owner.participant.swarm_tokens()
    wait_until(lambda: mailbox.snapshot and mailbox.snapshot.progress.tokens >= tokens, timeout_s=WAIT_S, what="it")
    owner.close()  # without a last deposit
    home = ["--home", str(owner.home.path), "--join-timeout-s", "1"]
    assert run_command.main(["set", "--learning-rate", "0.001", *home]) == 0

    ada = group.join("ada", **line)
    assert ada.tips() == tips and ada.participant.averager.changes().learning_rate == 0.001
    ada.participant.start_averaging()
    bob = group.join("bob", **bobs_line)
    assert ada.participant.network.peer_id in bob.participant.network.directory.alive(), "they meet at the mailbox"
    bob.close()
    adas_tips = train(ada)
    assert deposit_work(ada.participant) and "alone" not in warnings(ada)
    ada.close()
    owner = group.join("owner")
    assert owner.tips() == adas_tips and not warnings(owner)
    owner.close()

    assert remove.main(["ada", *home]) == 0
    with pytest.raises(NotAdmitted, match="removed from this run"):
        group.join("ada", **line)
    owner = group.join("owner")
    assert deposit_work(owner.participant)
    assert owner.participant.entry.remote.mailbox.snapshot.signer == owner.participant.network.peer_id


@pytest.mark.nightly
def test_the_owner_replaces_a_chunk_with_a_token_that_an_earlier_release_has_deposited(friends, monkeypatch, tmp_path):
    def has_token(peer):
        chunks = [split_cleaned(file.read_bytes())[1] for file in peer.home.path.rglob("*.chunk")]
        assert chunks
        return token.encode() in b"".join(map(zlib.decompress, chunks))

    token = "gsk_" + "aB3d" * 13
    (tmp_path / "notes.txt").write_text(f"My key:\n{token}\n" + "\n\n".join(topics.values())[:50_000])
    stored_source = {"files": [str(tmp_path / "notes.txt")], "ignored_marks": ["more_tokens"]}
    with monkeypatch.context() as patch:
        patch.setattr(ChunkCleaner, "has_token", lambda *_: False)
        group = friends(changes={"data": stored_source})
        line = group.invitation()
        assert deposit_work(group.owner.participant)
        group.owner.close()
    [record] = tmp_path.glob("mailbox/*/uses")
    record.unlink()
    os.utime(record.parent, (time.time() - 60,) * 2)
    with pytest.raises(NotAdmitted, match="has been updated"):
        group.join("too early", **line, join_timeout_s=1.0)
    with OwnerMailbox.open(group.owner.home, group.owner.participant.run, print):  # a look is enough
        assert has_token(group.owner)
    ada = group.join("ada", **line)
    ada.participant.start_averaging()
    train(ada)
    assert not has_token(ada)


@pytest.mark.nightly
def test_a_newcomer_to_a_stored_run_gets_no_hidden_rows_to_train_on(friends, tmp_path):
    group = friends(changes={"data": {"files": [str(hidden_sheet(tmp_path)[0])], "ignored_marks": MARKS}})
    line, run = group.invitation(), group.owner.participant.run
    assert deposit_work(group.owner.participant)
    group.owner.close()
    ada = group.join("ada", **line)
    text = trained_text(ChunkStore.open(text_folder(ada.home.run_store(run.run_id), run), run.text_digest))
    assert "Open" in text and SECRET not in text


@pytest.mark.nightly
def test_a_peer_that_has_missed_a_deposit_rejoins_and_is_told_what_it_loses(friends, monkeypatch):
    group = friends()
    owner, line = group.owner, group.invitation()
    assert deposit_work(owner.participant)
    owner.close()
    ada = group.join("ada", **line)
    ada.participant.start_averaging()
    adas_tips = train(ada, 20_000)
    assert deposit_work(ada.participant)
    ada.close()

    async def refuse(client, known_generation):
        raise PeerRefused("not now")

    with monkeypatch.context() as patch:
        patch.setattr(MailboxClient, "open", refuse)
        owner = group.join("owner")
        owner.participant.start_averaging()
        train(owner, 1)
        assert "training apart can lose work: not now" in warnings(owner) and not reason_to_rejoin(owner.participant)
    wait_until(lambda: reason_to_rejoin(owner.participant), timeout_s=WAIT_S, what="the news")
    assert not deposit_work(owner.participant), "a shorter history does not replace a longer one"
    owner.close()
    owner = group.join("owner")
    assert owner.tips() == adas_tips and not reason_to_rejoin(owner.participant)
    assert "before another peer continued" in warnings(owner)
    assert list(owner.participant.entry.folder.glob("left-histories/*/*.json"))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"quota": 100_000}, "the mailbox is full"),
        ({"owners": ["somebody"]}, "its operator can add that id"),
    ],
)
def test_a_mailbox_that_refuses_a_run_says_why(friends, options, reason):
    group = friends(**options)
    assert not deposit_work(group.owner.participant) and reason in warnings(group.owner)
    assert group.store.used_bytes == 0


@pytest.mark.nightly
@pytest.mark.parametrize("options", [{}, {"fragments": "0:1"}, {"role": "rendezvous"}], ids=["whole", "stage", "none"])
def test_a_model_from_a_folder_waits_in_the_mailbox_until_the_run_is_complete(friends, tmp_path, options):
    changes = adapted(tmp_path / "model") | {"tokenizer": str(tmp_path / "model"), "train": {"total_tokens": 3000}}
    group = friends(changes=changes, **options)
    line = group.invitation()
    assert deposit_work(group.owner.participant)
    group.owner.close()
    shutil.rmtree(tmp_path / "model")
    ada = group.join("ada", **line)
    ada.participant.start_averaging()
    train(ada)
    digests = [state.digest for state in ada.participant.averager.states()]
    assert deposit_work(ada.participant) and not ada.participant.entry.remote.mailbox.snapshot.group("model")
    ada.close()
    owner = group.join("owner", **options).participant
    assert owner.is_complete()
    assert owner.retire().result.weights[0] == digests and "ada" in owner.contributors()[1].values()


def test_a_base_leaves_room_for_checkpoints_and_the_owner_is_told_if_it_does_not_fit(friends, tmp_path, monkeypatch):
    monkeypatch.setattr(base_files, "RESERVED_CHECKPOINTS", 10**6)
    owner = friends(changes=adapted(tmp_path / "model")).owner
    assert deposit_work(owner.participant) and owner.participant.entry.remote.mailbox.is_working
    assert "only while a peer is online: the mailbox is full" in warnings(owner)
