"""`swarm run add-text` with real peers."""

import pytest

from swarm.cli import export
from swarm.cli.run import main as swarm_run
from swarm.data.stream.split_reader import SplitReader
from swarm.events import Check
from tests.swarm.support import QUICK, peers_in_process, wait_until, write_run
from tests.swarm.test_shared_text import said

WAIT_S = 120


@pytest.fixture
def readers_of_new_text(monkeypatch):
    readers, draw = set(), SplitReader.next_row

    def noting(reader):
        row = draw(reader)
        if b"Zebras" in bytes(token % 256 for token in row.tokens.tolist()):
            readers.add(reader.split._reader)
        return row

    monkeypatch.setattr(SplitReader, "next_row", noting)
    return readers


def started(peer):
    peer.join()
    peer.participant.start()
    return peer


def write_new_text(folder):
    (folder / "more.txt").write_text("".join(f"{number}: Zebras wander; yaks graze!\n" for number in range(4000)))
    return str(folder / "more.txt")


@pytest.mark.nightly
def test_added_text_reaches_a_friend_one_that_was_away_and_a_newcomer(tmp_path, readers_of_new_text):
    def reads_it(peer):
        peer_id = peer.participant.keypair.peer_id
        wait_until(lambda: peer_id in readers_of_new_text, timeout_s=WAIT_S, what="a row of the new text")
        assert "training includes the text that the owner has added" in said(peer, Check, "text")
        wait_until(lambda: all(applied_at(peer)), timeout_s=WAIT_S, what="the amendment in all fragments")
        return applied_at(peer)

    def applied_at(peer):
        return [[one.version for one in state.control.amendments] for state in peer.participant.averager.states()]

    with peers_in_process() as make:
        file = write_run(tmp_path, share_text=True, averaging=QUICK)
        owner = started(make(tmp_path / "owner", new_swarm=True, run=str(file)))
        away = make(tmp_path / "away", initial_peers=owner.maddrs, data=None)
        away.join()
        away.close()
        friend = started(make(tmp_path / "friend", initial_peers=owner.maddrs, data=None))
        assert swarm_run(["add-text", write_new_text(tmp_path), "--home", str(tmp_path / "owner")]) == 0
        versions = reads_it(owner)
        assert reads_it(friend) == versions
        owner.participant.leave()
        owner.close()
        for name in ("away", "newcomer"):
            peer = started(make(tmp_path / name, initial_peers=friend.maddrs, data=None))
            assert reads_it(peer) == versions
            peer.close()


@pytest.mark.slow
def test_added_text_continues_a_complete_run_and_is_in_the_model_card(tmp_path, readers_of_new_text):
    def train_to_the_end(peer):
        wait_until(peer.participant.is_complete, timeout_s=WAIT_S, what="the end of the run")
        peer.participant.leave()
        tokens = peer.participant.swarm_tokens()
        peer.close()
        return tokens

    home, train = tmp_path / "owner", {"total_tokens": 15_000, "final_learning_rate": 0.0}
    with peers_in_process() as make:
        file = write_run(tmp_path, share_text=True, averaging=QUICK, train=train)
        first_tokens = train_to_the_end(started(make(home, new_swarm=True, run=str(file))))
        assert swarm_run(["add-text", write_new_text(tmp_path), "--home", str(home)]) == 0
        again = make(home)
        again.join()
        assert not again.participant.is_complete()
        again.participant.start()
        assert train_to_the_end(again) > first_tokens + 5_000 and readers_of_new_text
    assert export.main([str(tmp_path / "model"), "--home", str(home)]) == 0
    assert "kB of text added, length " in (tmp_path / "model" / "README.md").read_text()
