"""With `--share-model`, an invited friend without access to the hub trains and exports a gated model."""

import shutil
import time

import pytest

from swarm.cli import export
from swarm.config import PeerConfig
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.peer.invitations.invitation import invite_line
from tests.hub_support import small_hub
from tests.swarm.support import peers_in_process, wait_until
from tests.unit.export.chat_models import chat_model, chat_rows


@pytest.mark.nightly
@pytest.mark.parametrize("lora", [True, False])
def test_a_friend_never_asks_the_hub(folder, monkeypatch, lora):
    config = PeerConfig(
        new_swarm=True,
        model="ada/tiny",
        data=chat_rows(folder / "rows.jsonl"),
        lora=lora,
        private=True,
        share_text=True,
        share_model=True,
        home=str(folder / "first"),
    )
    with small_hub(folder, monkeypatch) as hub, peers_in_process() as make:
        chat_model(hub.add("models", "ada/tiny"), tie_word_embeddings=True)
        hub.tokens["ada/tiny"] = "hf_ada"
        monkeypatch.setenv("HF_TOKEN", "hf_ada")
        with Home.open(folder / "first") as home:
            file = write_run_file(config, home, print).run
        first = make(folder / "first", new_swarm=True, run=file)
        first.join()
        first.participant.start_averaging()

        monkeypatch.delenv("HF_TOKEN")
        for owners_copy in ("cache", "first/models"):
            shutil.rmtree(folder / owners_copy)
        hub.asked.clear()
        words = invite_line(first.participant.home, first.participant.run, until=time.time() + 600).command.split()
        friend = make(folder / "friend", initial_peers=first.maddrs, ticket=words[words.index("--ticket") + 1])
        friend.join()
        friend.participant.start()
        wait_until(lambda: friend.participant.trainer.tokens > 0, timeout_s=60, what="a step")
        friend.close()
        assert export.main([str(folder / "out"), "--home", str(folder / "friend")]) == 0
        assert (folder / "out" / "tokenizer.json").is_file() and not hub.asked
