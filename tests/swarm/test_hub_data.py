"""Real peers train on a streamed data set, although the hub is down when they begin."""

import pytest
from benches.quality.distinct_rows import write_corpus

from simulators.hub import _commit
from swarm.evaluation.online.validator import Validator
from swarm.events import Validation, Warning
from tests.hub_support import small_hub
from tests.swarm.support import peers_in_process, wait_until, write_run


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("fragments", ["auto", "0:1"])
def test_training_and_validation_wait_for_the_hub(tmp_path, monkeypatch, fragments):
    monkeypatch.setattr("swarm.data.stream.prefetcher.MAX_BACKOFF_S", 1.0)
    monkeypatch.setattr("swarm.evaluation.online.validator.HUB_RETRY_S", 1.0)
    with small_hub(tmp_path, monkeypatch) as hub, peers_in_process() as make:
        folder = hub.add("datasets", "ada/rows")
        write_corpus(folder, "text", ".parquet", files=2, rows=2000)
        source = {"hub": "ada/rows", "commit": _commit(folder), "streaming": True}
        file = write_run(tmp_path, data=None, sources={"rows": source}, format=None)
        hub.answers["ada/rows"] = (503, {})
        owner = make(tmp_path / "owner", new_swarm=True, run=str(file))
        owner.join()
        owner.participant.start_averaging()
        friend = make(tmp_path / "friend", initial_peers=owner.maddrs, fragments=fragments)
        friend.join()

        def has_warned():
            return any(isinstance(event, Warning) and "answers 503" in event.text for event in owner.events)

        def has_report(peer):
            texts = [status.text for status in peer.participant.network.directory.alive().values() if status.text]
            return any(reading.read for text in texts for reading in text.readings.values())

        with Validator(owner.participant):
            owner.participant.start_training()
            friend.participant.start()
            wait_until(has_warned, timeout_s=120, what="a warning")
            hub.answers.clear()
            wait_until(lambda: friend.participant.trainer.tokens > 0, timeout_s=120, what="a step")
            wait_until(lambda: has_report(owner) and has_report(friend), timeout_s=120, what="their reports")
            wait_until(
                lambda: any(isinstance(event, Validation) for event in owner.events), timeout_s=120, what="a score"
            )
