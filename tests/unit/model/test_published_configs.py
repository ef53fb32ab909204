"""Narrow models of published configs, with their real depth and multipliers, against plain transformers."""

import json

import families
import pytest
from published_configs import PUBLISHED
from published_trials import PublishedTrials

pytestmark = pytest.mark.slow
SHARES_KEYS_AND_VALUES = "gemma-4-e2b"


@pytest.mark.nightly
@pytest.mark.parametrize("name", PUBLISHED)
def test_logits_and_gradients_are_those_of_transformers(name, tmp_path):
    trials = PublishedTrials(PUBLISHED[name], tmp_path)
    trials.whole()
    if name == SHARES_KEYS_AND_VALUES:
        assert trials.run.fragments == 1
    else:
        trials.offloaded()
        trials.stages()


def test_the_manual_has_the_recorded_trials_and_no_failure():
    results = json.loads(families.RESULTS.read_text())
    expected = dict.fromkeys(PUBLISHED, "") | {SHARES_KEYS_AND_VALUES: "offloaded stages"}
    assert results["published"] and results["published"].items() <= expected.items()
    assert families.PAGE.read_text() == families.page(results)
