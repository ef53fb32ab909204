"""A real peer that leaves and starts again continues with its drift, its inner optimizer and its place in the text."""

from pathlib import Path

import pytest
import torch

from swarm.averaging.scheduler import RoundScheduler
from swarm.peer import leave
from tests.swarm.support import peers_in_process, wait_until, write_run


@pytest.mark.nightly
def test_training_that_no_round_took_is_committed_once_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with peers_in_process() as make:
        first = make(tmp_path / "home", new_swarm=True, run=str(write_run(tmp_path)))
        with monkeypatch.context() as patch:  # as if a round took longer than a peer waits when it leaves
            patch.setattr(RoundScheduler, "_maybe_open", lambda *_: None)
            patch.setattr(leave, "FINAL_ROUND_S", 0.1)
            first.join()
            before = first.participant
            before.start()
            wait_until(lambda: before.trainer.tokens > 0, timeout_s=60, what="a step")
            before.leave()
            trained = before.trainer.tokens
            position = before.text.position()
            drifts = [ledger.unfinished().drift for ledger in before.averager.ledgers().values()]
            steps = before.trainer.fragment_optimizers()[0].steps
            first.close()
        assert any("kept for its next start" in event.text for event in first.events if event.kind == "warning")

        second = make(tmp_path / "home")
        second.join()
        after = second.participant
        assert after.text.position() == position
        for ledger, drift in zip(after.averager.ledgers().values(), drifts, strict=True):
            assert ledger.pending_tokens == trained
            assert drift.any() and torch.allclose(ledger.unfinished().drift, drift, atol=1e-7)
        after.start()
        wait_until(lambda: after.trainer.tokens > 0, timeout_s=60, what="a step")
        after.leave()
        total = trained + after.trainer.tokens
        assert [state.tokens for state in after.averager.states()] == [total, total]
        assert after.trainer.fragment_optimizers()[0].steps == steps * total // trained
        assert not [event for event in second.events if event.kind == "warning"]
