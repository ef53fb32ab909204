import argparse

import pytest
from benches.scale import paced_rounds


@pytest.mark.nightly
def test_real_peers_commit_while_their_steps_sleep(tmp_path, monkeypatch):
    monkeypatch.setattr(paced_rounds, "SHAPE", paced_rounds.SHAPE | {"n_embd": 64, "n_head": 1, "n_layer": 2})
    monkeypatch.setattr(paced_rounds, "FRAGMENTS", 2)
    monkeypatch.setattr(paced_rounds, "GPU_STEP_S", 0.2)
    options = argparse.Namespace(level="buffered", seconds=10, validation=True, no_rounds=False)
    found = paced_rounds.gpu_share(tmp_path, options)
    assert found["left"] and all(0 < peer["computing"] <= 1 for peer in found["peers"])
    assert paced_rounds.events(tmp_path / "1", "round")
