"""A run that starts from a PEFT adapter can be joined by a friend who has neither the adapter nor its base."""

import shutil

import pytest
import torch

from swarm.config import PeerConfig
from swarm.home.home import Home
from swarm.launch.from_model import write_run_file
from swarm.train.held_model import build_held_model
from tests.swarm.support import peers_in_process, wait_until
from tests.unit.export.chat_models import chat_model, chat_rows
from tests.unit.inference.test_peft_folders import IDS, peft_adapter


@pytest.mark.slow
def test_a_friend_trains_on_from_the_adapted_model(folder):
    chat_model(folder / "base", tie_word_embeddings=True)
    expected = peft_adapter(folder / "adapter", folder / "base")
    config = PeerConfig(
        new_swarm=True,
        model=str(folder / "adapter"),
        data=chat_rows(folder / "rows.jsonl"),
        lora=True,
        share_text=True,
        home=str(folder / "first"),
    )
    with Home.open(folder / "first") as home:
        file = write_run_file(config, home, print).run
    for name in ("base", "adapter"):
        shutil.rmtree(folder / name)
    with peers_in_process() as make:
        first = make(folder / "first", new_swarm=True, run=file)
        first.join()
        first.participant.start_averaging()
        friend = make(folder / "friend", initial_peers=first.maddrs)
        friend.join()
        base = friend.participant.entry.base_folder
        assert base.startswith(str(folder / "friend"))
        logits = build_held_model(friend.participant.run, weights_from=base).model(torch.tensor([IDS])).logits
        torch.testing.assert_close(logits[0, -1], expected, atol=1e-4, rtol=1e-4)
        friend.participant.start()
        wait_until(lambda: friend.participant.trainer.tokens > 0, timeout_s=60, what="a step")
