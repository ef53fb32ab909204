"""Friends who bring no text train on that of the peer that starts the run."""

import json
import shlex
import shutil
import time
import zlib

import pytest

from swarm.cli import evaluate, invite
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources import chunk_writer
from swarm.data.stream.split_reader import SplitReader
from swarm.errors import ConfigError, JoinError
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Activity, Check, Ready, Warning
from swarm.peer.data import text_watch
from swarm.shared_data import shared_text
from swarm.store.inputs import text_folder
from tests.features import shared_text_of
from tests.swarm.support import peers_in_process, wait_until, write_run
from tests.swarm.test_invited_run import ask_everything
from tests.unit.data.task_sets import write_jsonl

WAIT_S = 60
LARGE_STEPS = {"batch_sequences": 64}
"""Steps are paced, so small ones take minutes to read all of the text"""


@pytest.fixture
def make(monkeypatch):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 20_000)
    with peers_in_process() as make:
        yield make


def start(make, folder, **changes):
    first = make(folder / "first", new_swarm=True, run=str(write_run(folder, share_text=True, **changes)))
    first.join()
    first.participant.start_averaging()
    return first


def join(make, home, through, **config):
    friend = make(home, initial_peers=through.maddrs, **{"data": None, **config})
    friend.join()
    return friend


def chunks_of(peer):
    return ChunkStore.open(peer.participant.entry.files.folder, peer.participant.run.text_digest)


def said(peer, kind, name=None):
    return [event.text for event in peer.events if isinstance(event, kind) and (name is None or event.name == name)]


def train(peer, tokens=1):
    peer.participant.start()
    wait_until(lambda: peer.participant.trainer.tokens >= tokens, timeout_s=WAIT_S, what="training")


@pytest.mark.slow
def test_a_friend_needs_no_text_and_passes_it_on_after_the_starter_has_left(make, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_text, "EARLY_TEXT_BYTES", 0)
    first = start(make, tmp_path)
    (leaves,), (readers,) = said(first, Check, "shared"), said(first, Check, "readers")
    assert leaves == "the text of 1 file leaves this machine: text.txt"
    assert readers.startswith("ANYONE who has the address")
    assert [event.to_add for event in first.events if isinstance(event, Ready)] == [""]
    (tmp_path / "text.txt").unlink()

    friend = join(make, tmp_path / "friend", first)
    assert chunks_of(friend).num_present < 8 < chunks_of(first).num_present, "training starts on the first chunks"
    train(friend)
    wait_until(lambda: chunks_of(friend).is_complete, timeout_s=WAIT_S, what="all text")
    wait_until(lambda: reading_seen_by(first), timeout_s=WAIT_S, what="the friend's report")
    held_out = [
        ValidationSet(peer.participant.run, files=peer.participant.entry.files, base=None, cache=None).digest
        for peer in (first, friend)
    ]
    assert held_out[0] == held_out[1]
    first.close()

    third = join(make, tmp_path / "third", friend)
    shared_text_of(third.participant).start()
    wait_until(lambda: chunks_of(third).is_complete, timeout_s=WAIT_S, what="all text from the friend")


def reading_seen_by(peer):
    statuses = peer.participant.network.directory.alive().values()
    return any(reading.read for status in statuses if status.text for reading in status.text.readings.values())


@pytest.mark.nightly
def test_real_peers_divide_a_pass_and_a_newcomer_goes_on_where_they_are(make, tmp_path, monkeypatch):
    drawn, draw = [], SplitReader.next_row

    def noting(reader):
        row = draw(reader)
        drawn.append((reader, row.tokens.tobytes()))
        time.sleep(0.04)  # so that a pass takes many heartbeats, even if they are late on a busy machine
        return row

    monkeypatch.setattr(SplitReader, "next_row", noting)
    rows = write_jsonl(tmp_path / "rows.jsonl", [{"text": f"{number:06}".ljust(31, ".")} for number in range(1500)])
    first = start(make, tmp_path, data=None, sources={"rows": {"files": [str(rows)]}})
    count = chunks_of(first).manifest.sources["rows"].samples
    first.participant.start_training()
    for name, share in ("second", 0.1), ("third", 0.4):
        wait_until(lambda share=share: len(drawn) > share * count, timeout_s=WAIT_S, what="a part of the pass")
        train(join(make, tmp_path / name, first))
    wait_until(lambda: len(drawn) > count, timeout_s=3 * WAIT_S, what="one pass")
    assert len({reader for reader, _ in drawn[:count]}) == 3
    assert len({row for _, row in drawn[:count]}) > 0.95 * count


@pytest.mark.nightly
def test_chats_are_shared_and_measured_alike_from_every_home(make, tmp_path, capsys):
    rows = [{"prompt": f"{n}+1?", "completion": f"{n + 1}", "email": "private"} for n in range(400)]
    sources = {"chats": {"files": [str(write_jsonl(tmp_path / "sums.jsonl", rows))], "held_out_percent": 10}}
    first = start(make, tmp_path, data=None, sources=sources)
    friend = join(make, tmp_path / "friend", first)
    friend.participant.write_checkpoint()
    found = []
    for peer in (first, friend):
        assert evaluate.main([str(peer.home.path), "--json", "--tasks", "--examples", "3"]) == 0
        found.append(json.loads(capsys.readouterr().out))
    assert found[0]["held_out"] == found[1]["held_out"] and found[0]["tasks"] == found[1]["tasks"]
    store = chunks_of(friend)
    sent = b"".join(zlib.decompress(store.compressed(chunk)) for chunk in store.manifest.chunks)
    assert b"399+1?" in sent and b"private" not in sent and b"sums" not in sent
    train(friend)


@pytest.mark.slow
def test_a_wrong_chunk_is_refused_and_fetched_from_another_peer(make, tmp_path):
    first = start(make, tmp_path)
    honest = join(make, tmp_path / "honest", first)
    wait_until(lambda: chunks_of(honest).is_complete, timeout_s=WAIT_S, what="all text")
    honest.close()
    shared_text_of(first.participant)._store.compressed = lambda chunk: zlib.compress(b"x" * chunk.size)

    misled = make(tmp_path / "friend", initial_peers=first.maddrs, data=None, join_timeout_s=5.0)
    with pytest.raises(JoinError, match="no peer has sent the shared text") as caught:
        misled.join()
    run = first.participant.run
    chunks = ChunkStore.open(text_folder(misled.home.run_store(run.run_id), run), run.text_digest)
    assert "does not match its digest" in caught.value.why and chunks.num_present == 0
    assert len([text for text in said(misled, Warning) if "not asked again" in text]) == 1
    misled.close()

    join(make, tmp_path / "honest", first).participant.start_averaging()
    friend = join(make, tmp_path / "friend", first)
    wait_until(lambda: chunks_of(friend).is_complete, timeout_s=WAIT_S, what="all text from the honest peer")


@pytest.mark.nightly
def test_a_restart_fetches_only_what_is_missing_or_damaged(make, tmp_path):
    first = start(make, tmp_path, train=LARGE_STEPS)
    friend = join(make, tmp_path / "friend", first)
    wait_until(lambda: chunks_of(friend).is_complete, timeout_s=WAIT_S, what="all text")
    friend.close()
    store = chunks_of(friend)
    lost, damaged = store.manifest.sources["data"].train[:2]
    (store.folder / f"{lost.digest}.chunk").unlink()
    (store.folder / f"{damaged.digest}.chunk").write_bytes(b"damaged")
    asked, origin = [], shared_text_of(first.participant)._store
    send = origin.compressed
    origin.compressed = lambda chunk: asked.append(chunk) or send(chunk)
    train(join(make, tmp_path / "friend", first))
    wait_until(lambda: len(asked) >= 2, timeout_s=2 * WAIT_S, what="both chunks")
    assert asked == [lost, damaged]


@pytest.mark.nightly
def test_a_peer_with_little_disk_reads_all_of_the_text_in_turn(make, tmp_path, monkeypatch):
    monkeypatch.setattr(chunk_writer, "PIECE_CHARS", 2_000)
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 10_000)
    monkeypatch.setattr("swarm.store.garbage.FEWEST_TEXT_BYTES", 0)
    first = start(make, tmp_path, train=LARGE_STEPS)
    friend = join(make, tmp_path / "friend", first, spare_disk=4_000)
    train(friend)
    seen, most = set(), 0

    def has_seen_all():
        nonlocal most
        here = {path.name for path in friend.participant.entry.files.folder.glob("*.chunk")}
        seen.update(here)
        most = max(most, len(here))
        return len(seen) == chunks_of(first).num_present

    wait_until(has_seen_all, timeout_s=3 * WAIT_S, what="each chunk once")
    assert most < len(seen) / 2


@pytest.mark.slow
def test_only_invited_peers_get_the_text(make, tmp_path, nets, capsys):
    first = start(make, tmp_path, access={"join": "invite"})
    assert said(first, Check, "readers")[0].startswith("everyone that you invite")
    methods, stranger = ["refs", "manifest", "chunk"], nets.start("stranger")
    assert stranger.run(ask_everything(stranger, first, methods, 4)) == 4 * len(methods)
    assert not any(first.participant.network.endpoint.answered_bytes[method] for method in methods)

    assert invite.main(["--home", str(first.home.path)]) == 0
    words = shlex.split(capsys.readouterr().out)
    friend = join(make, tmp_path / "friend", first, ticket=words[words.index("--ticket") + 1])
    assert all(first.participant.network.endpoint.answered_bytes[method] for method in methods)
    train(friend)


@pytest.mark.nightly
def test_resumed_run_warns_of_changed_files(make, tmp_path, monkeypatch):
    monkeypatch.setattr(text_watch, "RESCAN_S", 0.0)
    notes = tmp_path / "notes"
    notes.mkdir()
    write_run(tmp_path)
    shutil.copy(tmp_path / "text.txt", notes / "a.txt")
    first = start(make, tmp_path, data={"files": [str(notes)]})
    first.participant.start_training()
    (notes / "b.txt").write_text("A new note. " * 100)
    wait_until(lambda: any("added b.txt" in text for text in said(first, Warning)), timeout_s=WAIT_S, what="a warning")
    first.close()
    again = start(make, tmp_path, data={"files": [str(notes)]})
    assert again.participant.run == first.participant.run
    (warning,) = said(again, Warning)
    assert "(added b.txt). This run still trains on the original text" in warning and "add-text" in warning
    assert said(again, Check, "shared")[0].endswith(": a.txt")


@pytest.mark.nightly
def test_a_friend_adds_text_that_no_other_peer_gets(make, tmp_path):
    first = start(make, tmp_path)
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "words.txt").write_text("My own words. " * 200)
    friend = join(make, tmp_path / "friend", first, data=str(tmp_path / "mine"))
    assert said(friend, Check, "own text")[0].endswith("is added to the shared text, and is not sent to others")
    train(friend)
    assert friend.participant.text.position()["own_rows"]["0/data"] > 0
    friend.close()
    assert not said(join(make, tmp_path / "friend", first), Check, "own text"), "the line without --data takes it back"


@pytest.mark.nightly
def test_a_later_stage_beside_whole_models_says_that_it_has_no_work(make, tmp_path):
    first = start(make, tmp_path)
    first.participant.start_training()
    later = join(make, tmp_path / "later", first, fragments="1:2")
    kinds = [getattr(event, "topic", None) or getattr(event, "name", None) for event in later.events]
    assert kinds.index("no work") < kinds.index("state"), "before the download"
    later.participant.start()
    wait_until(lambda: said(later, Activity), timeout_s=WAIT_S, what="its activity")
    assert said(later, Activity) == ["for a peer that holds only earlier layers: only such peers send work here"]

    earlier = join(make, tmp_path / "earlier", first, fragments="0:1")
    earlier.participant.start()
    wait_until(lambda: Activity("training") in later.events, timeout_s=WAIT_S, what="work")
    assert [event.is_over for event in later.events if getattr(event, "topic", "") == "no work"] == [False, True]
    earlier.close()  # first, because it would wait for the others


@pytest.mark.nightly
def test_without_sharing_a_friends_text_is_checked_before_any_download_and_a_tiny_one_is_warned_of(make, tmp_path):
    first = make(tmp_path / "first", new_swarm=True, run=str(write_run(tmp_path)))
    first.join()
    first.participant.start_averaging()
    (mine := tmp_path / "mine").mkdir()
    (mine / "a.txt").write_bytes(b"\xff\xd8\xff\0" * 99)
    for data, words in (None, "--share-text"), (str(mine), "needs text files"):
        friend = make(tmp_path / "friend", initial_peers=first.maddrs, data=data)
        with pytest.raises(ConfigError, match=words):
            friend.join()
        assert not said(friend, Check, "memory") and not said(friend, Check, "state")
        friend.close()
    assert "text" not in first.participant.entry.server._object_sources

    (mine / "a.txt").write_text("A few words of my own. " * 50)
    friend = join(make, tmp_path / "friend", first, data=str(mine))
    train(friend, tokens=7_000)
    assert "this peer has trained on its text (1.2k tokens) 5 times" in said(friend, Warning)[0]
