"""Prefix trees give the hidden states and gradients of the full rows, and compute fewer tokens."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.nn import functional
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.model.compute import compact_rows, compiled, packed_mask, tree_attention
from swarm.model.compute.compact_rows import compact_hidden_states
from swarm.model.compute.segment_attention import IGNORED, model_inputs, targets_of
from swarm.model.compute.token_tree import build_token_tree
from swarm.model.recompute import recompute_blocks
from swarm.model.support.trial import with_structure
from tests.unit.model.parts_support import TREE_FAMILIES

OWN_SIZES = {
    "gptj": {"rotary_dim": 4},
    "opt": {"ffn_dim": 32, "word_embed_proj_dim": 16},
    "gemma": {"head_dim": 8},
    "falcon": {"num_key_value_heads": None},
    "qwen3": {"head_dim": 8},
}
SYSTEM = [1, 2, 3, 4, 5]


def small(family, **changes):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(
        AutoConfig.for_model(
            family,
            **{
                "vocab_size": 64,
                "hidden_size": 32,
                "num_hidden_layers": 2,
                "num_attention_heads": 4,
                "pad_token_id": 0,
                "num_key_value_heads": 2,
                "intermediate_size": 32,
                "bos_token_id": 0,
                "eos_token_id": 0,
                "initializer_range": 0.2,
                **OWN_SIZES.get(family, {}),
                **changes,
            },
        )
    ).eval()
    return with_structure(model)


def packed(rows, length=60):
    """(tokens, segments) of rows of chats: (prompt, answer, tokens after it)."""
    tokens, segments = [], []
    for chats in rows:
        ids = [token for chat in chats for part in chat for token in part]
        own = []
        for prompt, answer, rest in chats:
            own += [(0, 1), (1 - len(prompt), len(prompt) + len(answer) - 1)] + [(-len(rest), len(rest))] * bool(rest)
        padding = length - len(ids)
        tokens.append(ids + [0] * padding)
        segments.append((*own, *[(padding, padding)] * bool(padding)))
    return torch.tensor(tokens), tuple(segments)


CHATS = packed(
    [
        [
            ([*SYSTEM, 6, 7], [8, 9, 10], [11]),
            ([20, 21], [22, 23, 24], []),
            ([*SYSTEM, 12], [13, 14, 15, 16], [11]),
            ([*SYSTEM, 6, 7], [8, 17], [11]),
            ([*SYSTEM, 6, 7], [8, 9, 10], []),
        ],
        [],
        [([*SYSTEM, 30], [31, 32, 33], []), ([*SYSTEM, 34], [35], [11])],
    ]
)


def positions_of(tokens, segments):
    following = functional.pad(targets_of(tokens, segments)[:, 1:], (0, 1), value=IGNORED)
    return (following != IGNORED).flatten().nonzero()[:, 0]


def check_against_full_rows(model, tokens, segments):
    positions = positions_of(tokens, segments)
    full = model.base_model(input_ids=tokens, use_cache=False, **model_inputs(model, segments))[0]
    found = []
    for hidden in (compact_hidden_states(model, tokens, segments, positions), full.flatten(0, 1)[positions]):
        losses = functional.cross_entropy(
            model.get_output_embeddings()(hidden), tokens.flatten()[positions + 1], reduction="none"
        )
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        found.append((losses, torch.autograd.grad(losses.mean(), trained)))
    torch.testing.assert_close(*found, atol=1e-5, rtol=1e-5)


@pytest.fixture
def in_blocks(monkeypatch):
    """Even these short texts are attended to in blocks. The value is the list of calls."""
    calls, attend = [], tree_attention._attend_in_blocks
    monkeypatch.setattr(tree_attention, "MEAN_TEXT", 3)
    monkeypatch.setattr(tree_attention, "_attend_in_blocks", lambda *args: calls.append(1) or attend(*args))
    return calls


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", sorted(TREE_FAMILIES))
def test_losses_and_gradients_are_those_of_the_full_rows(family, in_blocks):
    check_against_full_rows(small(family), *CHATS)


@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("recompute", [False, True])
def test_with_either_attention_and_with_recomputation(attention, recompute, in_blocks):
    model = small("llama").train()
    model.set_attn_implementation(attention)
    if recompute:
        recompute_blocks(model)
    check_against_full_rows(model, *CHATS)
    assert bool(in_blocks) == (attention == "sdpa")


@pytest.mark.parametrize(
    "rows",
    [
        [[([1, 2], [3, 4, 5], [6])], [([7, 8, 9], [10], [])]],
        [[([first, 2, 3], [4, 5, 6, 7], []) for first in range(10, 18)]],
    ],
    ids=["one text a row", "nothing shared"],
)
def test_rows_without_a_shared_prefix(rows, in_blocks):
    check_against_full_rows(small("llama"), *packed(rows))


def test_answers_that_fork_from_one_prompt(in_blocks):
    row = ((0, 1), (-7, 10), (7, 0), (-1, 5), (3, 0), (-2, 4), (0, 1), (-2, 5), (4, 4))
    tokens = torch.tensor([[*range(1, 12), 8, 9, 20, 21, 22, 30, 31, 32, 33, 1, 2, 40, 41, 42, 43, 0, 0, 0, 0]])
    check_against_full_rows(small("llama"), tokens, (row,))


def test_short_rows_use_the_plain_mask():
    check_against_full_rows(small("llama"), *CHATS)


def test_only_distinct_tokens_before_a_target_are_computed():
    model, shapes = small("llama"), []
    for block in model.model.layers:
        block.mlp.up_proj.register_forward_pre_hook(lambda _, args: shapes.append(tuple(args[0].shape[:2])))
    compact_hidden_states(model, *CHATS, positions_of(*CHATS))
    # the first row has 5 + 4 nodes of the first chat, 4 of the second and 4 of the third; 10 + 4 predict a target
    assert shapes == [(2, 17), (1, 14)]
    model(input_ids=CHATS[0])
    assert shapes[2:] == [(3, 60)] * 2, "the model is left as it was"


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("bloom", {}),
        ("gpt2", {}),
        ("llama", {"attention_dropout": 0.1}),
        ("mistral", {"sliding_window": 8}),
        ("falcon", {"alibi": True}),
        ("llama", {"max_position_embeddings": 8, "rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}),
    ],
    ids=["no masks", "dropout layers", "attention dropout", "window", "alibi", "dynamic rope"],
)
def test_models_for_which_a_tree_is_not_exact_compute_full_rows(family, changes):
    assert compact_hidden_states(small(family, **changes).train(), *CHATS, positions_of(*CHATS)) is None


def test_compiled_blocks_and_prefixes_that_see_themselves_get_full_rows():
    model, tokens = small("llama"), torch.arange(12)[None]
    for segments in (None, (((3, 6), (0, 6)),), (((3, 3), (-1, 9)),)):
        assert compact_hidden_states(model, tokens, segments, positions_of(tokens, segments)) is None
    model.train()
    with compiled.enabled():
        assert compact_hidden_states(model, *CHATS, positions_of(*CHATS)) is None


@settings(max_examples=100, deadline=None)
@given(st.lists(st.lists(st.integers(0, 2), min_size=1, max_size=6), min_size=1, max_size=6), st.randoms())
def test_a_tree_has_each_needed_prefix_once(texts, rng):
    prefixes = [tuple(text[: end + 1]) for text in texts for end in range(len(text))]
    needed = sorted(rng.sample(range(len(prefixes)), rng.randint(1, len(prefixes))))
    tree = build_token_tree([prefix[-1] for prefix in prefixes], [(0, len(text)) for text in texts], needed)
    paths = [tuple(tree.ids[j] for j in range(i + 1) if i < tree.ends[j]) for i in range(len(tree.ids))]
    assert [paths[node] for node in tree.nodes] == [prefixes[token] for token in needed]
    wanted = {prefixes[token][: end + 1] for token in needed for end in range(len(prefixes[token]))}
    assert sorted(paths) == sorted(wanted)
    assert tree.depths == [len(path) - 1 for path in paths]


@pytest.mark.parametrize("family", ["gpt_neox", "llama", "qwen3"])
def test_attention_in_blocks_builds_no_square_mask(family, in_blocks, monkeypatch):
    masks, lazy_mask = [], tree_attention.lazy_mask
    monkeypatch.setattr(tree_attention, "lazy_mask", lambda *args: masks.append(lazy_mask(*args)) or masks[-1])
    check_against_full_rows(small(family), *CHATS)
    assert in_blocks and [mask.build.cache_info().currsize for mask in masks] == [0]


def test_a_tree_whose_masks_exceed_the_plan_gives_way_to_full_rows(monkeypatch, in_blocks):
    model = small("llama")
    monkeypatch.setattr(compact_rows, "MASK_KEYS", 2)
    check_against_full_rows(model, *CHATS)
    assert in_blocks
    monkeypatch.setattr(compact_rows, "MASK_KEYS", 0)
    assert compact_hidden_states(model, *CHATS, positions_of(*CHATS)) is None


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", sorted(TREE_FAMILIES))
def test_families_that_the_plan_gives_no_square_mask_build_none(family, monkeypatch):
    monkeypatch.setattr(packed_mask, "GROUP_TOKENS", 8)
    model, (tokens, segments) = small(family), CHATS
    inputs = model_inputs(model, segments)
    model(input_ids=tokens, use_cache=False, **inputs)
    assert compact_rows.avoids_square_masks(model) == (not inputs["attention_mask"].build.cache_info().currsize)
