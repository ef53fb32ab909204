"""Who learns from segments: as the trial says, and not where layers or windows of a config would spoil it."""

import json
from typing import Any

import families
import pytest

from swarm.errors import ConfigError
from swarm.model.segment_support import check_segments
from swarm.model.support.trial import find_structure


def tiny(name: str, **changes: Any) -> Any:
    return families.make(name, device="meta", **changes).config


def test_the_manual_lists_what_the_package_reads() -> None:
    results = json.loads(families.RESULTS.read_text())
    assert families.PAGE.read_text() == families.page(results)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", ["gptj", "gpt_neox", "gpt2", "llama", "mpt", "falcon", "qwen3", "gemma2"])
def test_a_family_that_obeys_masks_computes_segments_as_each_alone(name: str) -> None:
    assert find_structure(families.make(name).config).obeys_masks
    families.check_packed(name)


@pytest.mark.parametrize("name", ["qwen3_next", "roberta"])
def test_unsupported_family_fails_the_trial(name: str) -> None:
    assert not find_structure(families.make(name).config).obeys_masks
    with pytest.raises(AssertionError, match="a segment is off"):
        families.check_packed(name)


@pytest.mark.parametrize("name", ["gpt_neo", "bloom", "mamba", "qwen3_next", "nemotron_h"])
def test_unsupported_family_is_refused_with_advice(name: str) -> None:
    with pytest.raises(ConfigError, match=f"'{name}' cannot learn from prefixes") as caught:
        check_segments(tiny(name), sequence_length=128)
    assert "gptj" in caught.value.do and caught.value.why


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("gptj", {}),
        ("llama", {}),
        ("qwen2", {"sliding_window": 4}),
        ("mistral", {"sliding_window": None}),
        ("mistral", {"sliding_window": 128}),
        ("gemma2", {"sliding_window": 4096}),
        ("llama4_text", {}),
    ],
)
def test_window_as_long_as_the_sequence_is_accepted(name: str, changes: dict[str, Any]) -> None:
    check_segments(tiny(name, **changes), sequence_length=128)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("name", "changes", "window"),
    [
        ("mistral", {"sliding_window": 100}, 100),
        ("gemma2", {"sliding_window": 64}, 64),
        ("llama4_text", {"attention_chunk_size": 32}, 32),
    ],
)
def test_a_window_shorter_than_a_sequence_would_be_lost(name: str, changes: dict[str, Any], window: int) -> None:
    with pytest.raises(ConfigError, match=f"sliding window has {window} tokens, and sequences have 128") as caught:
        check_segments(tiny(name, **changes), sequence_length=128)
    assert f"{window} or less" in caught.value.do


@pytest.mark.slow
def test_layers_that_heed_no_mask_are_found_in_the_config() -> None:
    """LFM2's layers are all attention as it comes, and most are convolutions in its published models."""
    check_segments(tiny("lfm2"), sequence_length=128)
    with pytest.raises(ConfigError, match="cannot learn"):
        check_segments(tiny("lfm2", full_attn_idxs=[2]), sequence_length=128)
