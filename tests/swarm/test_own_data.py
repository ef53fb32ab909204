"""Friends with texts of their own: each sees the score on their rows, and no sentence leaves its home folder."""

import contextlib
import shlex
import zlib

import pytest

from swarm.cli import export, invite
from swarm.cli import run as run_command
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import saved_run
from swarm.mailbox.remote_store import RunCipher
from swarm.peer.data.own_text import shares_scores
from swarm.store.model_bundle import pack
from tests.swarm.support import QUICK, Swarm, write_run
from tests.unit.post_training.support import write_rows
from tests.unit.store.support import newest_of

WAIT_S = 200
OWNERS, FRIENDS = b"Walrus fee", b"Quokka tax"


def content_of(folder, decode=lambda content: content):
    """All files below `folder`. Compressed chunks of text are unpacked."""
    parts = [decode(path.read_bytes()) for path in folder.rglob("*") if path.is_file()]
    for part in list(parts):
        with contextlib.suppress(zlib.error):
            parts.append(zlib.decompress(part))
    return b"\n".join(parts)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("share_text", [False, True])
def test_each_friend_is_scored_on_their_own_rows_which_stay_at_home(tmp_path, capsys, share_text):
    rows = write_rows(tmp_path / "a.jsonl", [{"question": f"Walrus fee {n}?", "answer": "yes"} for n in range(200)])
    (tmp_path / "hers").mkdir()
    (tmp_path / "hers" / "b.csv").write_text("asked,said\n" + "".join(f"Quokka tax {n}?,no\n" for n in range(120)))
    file = write_run(
        tmp_path,
        data=None,
        sources={"chats": {"format": "chat", "files": [str(rows)], "held_out_percent": 10}},
        access={"join": "invite"},
        share_text=share_text,
        train={"sequence_length": 64},
        averaging=QUICK,
    )
    with Swarm(tmp_path) as swarm:
        rendezvous = swarm.start_peer("--role", "rendezvous", "--mailbox", "50MB")
        swarm.wait_for(lambda: "ready" in rendezvous.newest, timeout_s=WAIT_S, what="the rendezvous peer")
        maddrs = rendezvous.last("ready", "maddrs")
        owner = swarm.start_peer("--new-swarm", "--run", str(file), "--name", "Bo", "--rendezvous", *maddrs)
        swarm.wait_for(lambda: "ready" in owner.newest, timeout_s=WAIT_S, what="the owner")
        assert invite.main(["--home", str(owner.home)]) == 0
        line = shlex.split(capsys.readouterr().out)
        options = ["--name", "Ada", "--data", str(tmp_path / "hers"), "--prompt-field", "asked", "--text-field", "said"]
        friend = swarm.start_peer(*line[line.index("--initial-peers") :], *options)
        swarm.wait_for(lambda: "member_score" in owner.newest, timeout_s=WAIT_S, what="the friend's first score")
        swarm.wait_for(lambda: friend.last("progress", "swarm_tokens") > 0, timeout_s=WAIT_S, what="a round")
        assert run_command.main(["stop", "--home", str(owner.home)]) == 0
        swarm.wait_for(lambda: "left" in owner.newest and "left" in friend.newest, timeout_s=WAIT_S, what="the end")
        swarm.finish()

    for peer, name, expected in ((owner, "Bo", "yes"), (friend, "Ada", "no")):
        card = peer.last("complete", "result")
        assert card["measured_by"] == name and {sample["expected"] for sample in card["samples"]} == {expected}
        assert export.main([str(tmp_path / "exports" / name), "--newest", "--home", str(peer.home)]) == 0
    assert owner.last("member_score", "totals").items() <= friend.newest["validation"].items()
    assert any(line.startswith("  Ada: loss ") for line in owner.last("complete", "summary"))

    home = Home.open(friend.home, exclusive=False)
    folder = home.run_folder((run := saved_run(home)).run_id)
    store = RunStore(folder)
    # The owner may have been first, so the mailbox need not have this.
    deposit = pack(store, run, newest_of(store, run).checkpoint, with_scores=shares_scores(run, store))
    cipher = RunCipher((folder / "mailbox.key").read_bytes(), run.run_id)
    (pieces,) = rendezvous.home.glob("mailbox/*/pieces")
    mailbox = content_of(pieces, cipher.unseal) + content_of(rendezvous.home)
    exports, owners, friends = map(content_of, (tmp_path / "exports", owner.home, friend.home))
    assert b"__metadata__" in mailbox and OWNERS in owners and FRIENDS in friends, "the search finds what is there"
    assert [FRIENDS in found for found in (owners, mailbox, exports, b"".join(deposit.values()))] == [False] * 4
    assert [OWNERS in found for found in (friends, mailbox, exports)] == [share_text, share_text, False]
