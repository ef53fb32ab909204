"""Peers with the same held-out text take the owner's validation results instead of measuring again."""

import contextlib

import pytest

from swarm.checkpoint.scores.validation_record import read_validations
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.validator import Validator
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Validation
from swarm.home.run_store import RunStore
from tests.swarm.support import peers_in_process, wait_until, write_run


@pytest.mark.nightly
@pytest.mark.parametrize("case", ["shared", "other text", "owner does not validate"])
def test_a_friend_measures_only_what_the_owner_does_not(tmp_path, monkeypatch, case):
    measurers, sets, measure, read = [], [], Evaluator.validate, ValidationSet.__init__

    def read_and_note(self, *args, **kwargs):
        read(self, *args, **kwargs)
        sets.append(self)
        self.digest += "other" * (case == "other text" and len(sets) == 2)

    def measure_and_note(self, *args, **kwargs):
        measurers.append(self.held_out)
        return measure(self, *args, **kwargs)

    monkeypatch.setattr(ValidationSet, "__init__", read_and_note)
    monkeypatch.setattr(Evaluator, "validate", measure_and_note)
    monkeypatch.setattr(Validator, "_samples", lambda *_, **__: [{"prompt": "secret", "text": ""}])
    file = write_run(tmp_path, access={"join": "open"}, train={"total_tokens": 20_000})
    with peers_in_process() as make, contextlib.ExitStack() as stack:
        is_silent = case == "owner does not validate"
        owner = make(tmp_path / "owner", new_swarm=True, run=str(file), no_validation=is_silent)
        owner.join()
        owner.participant.start_averaging()
        friend = make(tmp_path / "friend", initial_peers=owner.maddrs)
        friend.join()
        friend.participant.start_averaging()
        validators = [stack.enter_context(Validator(owner.participant))]
        wait_until(lambda: sets or is_silent, timeout_s=60, what="the owner's held-out text")
        validators.append(stack.enter_context(Validator(friend.participant)))
        for peer in (owner, friend):
            peer.participant.start_training()
        wait_until(
            lambda: owner.participant.is_complete() and owner.tips() == friend.tips(), timeout_s=120, what="the end"
        )
        for validator in validators:
            validator.finish()
        record, tokens = read_validations(RunStore(friend.participant.entry.folder)), friend.participant.swarm_tokens()
    assert record.newest.swarm_tokens == record.best.swarm_tokens == tokens and record.newest.loss < record.first.loss
    assert (sets[-1] in measurers) == (case != "shared") == bool(record.newest.samples), "the text is not shared"
    if case == "shared":
        assert not record.newest.rows, "naming the digest gives only the totals"
        assert record.newest.loss == [one for one in owner.events if isinstance(one, Validation)][-1].loss
