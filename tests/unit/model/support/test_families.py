"""The trials of docs/reference/model-families.md give what that page says, for one family of each kind that
test_published_configs.py does not have."""

import json

import families
import pytest

from tests.seeds import slow

FAILED = json.loads(families.RESULTS.read_text())["failed"]
KINDS = (
    "llama",
    "gpt2",
    "phimoe",
    "mamba",
    "qwen3_5_moe",
    "afmoe",
    "diffllama",
    "param2moe",
)
"""The last three have a parameter that serves as a buffer, parameters that ignore the meta device, and a stored tensor
that is split into several."""


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["glm4_moe", *map(slow, KINDS)])
def test_a_family_stays_whole(name):
    assert families.failed_trials(name) == {} and FAILED[name] == ""


@pytest.mark.nightly
def test_a_family_that_cannot_be_cut_passes_the_rest():
    assert list(families.failed_trials("gemma4_text")) == FAILED["gemma4_text"].split() == ["stages"]
