"""Peers of the second release and of this version give each other a frozen base, and export the same model."""

import pytest
import torch
from safetensors.torch import load_file
from swarm.session.local_swarm import ALL_FILES, LocalSwarm

from swarm import export
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.model.base import tables
from tests.compat.released import run_in
from tests.compat.test_peers import PATIENCE_S
from tests.swarm.support import peers_in_process, write_run
from tests.unit.train.holding.test_base_loader import write_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_a_base_goes_from_the_release_to_this_version_and_back(second_release, tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "COMPACT_TABLE_VALUES", 0)  # as in a large model
    model = write_model(tmp_path / "model")
    byte_tokenizer().save_pretrained(model)
    run_file = write_run(tmp_path, format=2, model={"config": None, "source": model, "lora": {"rank": 2}})
    with LocalSwarm(tmp_path, folder=second_release) as swarm, peers_in_process() as make:
        first = swarm.start_peer("--new-swarm", "--run", str(run_file))
        swarm.wait_for(lambda: "ready" in first.newest, timeout_s=PATIENCE_S, what="the released peer")
        new = make(tmp_path / "new", initial_peers=first.last("ready", "maddrs"))
        new.join()
        new.participant.start_averaging()
        assert new.participant.tensors(0)["model.embed_tokens.weight"].dtype == torch.bfloat16
        swarm.finish()
        last = swarm.start_peer("--initial-peers", *new.maddrs, *ALL_FILES)
        swarm.wait_for(lambda: "ready" in last.newest, timeout_s=PATIENCE_S, what="the second released peer")
        swarm.finish()
    for home in (tmp_path / "new", last.home):
        assert len(list(home.glob("runs/*/received-from-peers/base-*"))) == new.participant.run.fragments

    run_in(second_release, "-m", "swarm.export", str(tmp_path / "old"), "--home", str(last.home))
    assert export.main([str(tmp_path / "today"), "--home", str(last.home), "--dtype", "fp32"]) == 0
    old, today = (load_file(tmp_path / name / "model.safetensors") for name in ("old", "today"))
    torch.testing.assert_close(today, old, rtol=0, atol=0)
