"""Plain data becomes dataclasses; whatever does not fit is an error that names its key, however deep it lies."""

import re
from dataclasses import dataclass, field
from typing import Any

import pytest

from swarm.config.reader import convert, dataclass_from_dict, has_text_keys, load_yaml, short_repr
from swarm.errors import ConfigError


@dataclass(frozen=True)
class Leaf:
    size: int
    share: float = 1.0


@dataclass(frozen=True)
class Tree:
    name: str
    one: Leaf | None = None
    by_name: dict[str, Leaf] = field(default_factory=dict)
    in_order: list[Leaf] = field(default_factory=list)
    shares: dict[str, float] = field(default_factory=dict)
    anything: dict[str, Any] = field(default_factory=dict)
    pair: tuple[float, float] = (0.0, 1.0)
    words: list[str] = field(default_factory=list)


def read(document):
    return dataclass_from_dict(Tree, {"name": "t", **document}, origin="t.yaml", at="")


def test_dataclasses_lie_in_dataclasses_dicts_and_lists():
    tree = read({
        "one": {"size": 1}, "by_name": {"a": {"size": 2, "share": 3}}, "in_order": [{"size": 4}, {"size": 5}],
        "shares": {"a": 1}, "anything": {"x": [1, {"y": None}]}, "pair": [1, 2], "words": ["w"],
    })  # fmt: skip
    assert tree == Tree(
        "t", Leaf(1), {"a": Leaf(2, 3.0)}, [Leaf(4), Leaf(5)], {"a": 1.0}, {"x": [1, {"y": None}]}, (1.0, 2.0), ["w"]
    )
    assert type(tree.shares["a"]) is float, "1 and 1.0 must make the same run"
    assert read({"one": None}).one is None


@pytest.mark.parametrize(
    ("document", "says"),
    [
        ({"by_name": {"a": {"siz": 2}}}, "unknown key 'by_name.a.siz'"),
        ({"by_name": {"a": {}}}, "missing key 'by_name.a.size'"),
        ({"by_name": {"a": {"size": "x"}}}, "by_name.a.size must be int"),
        ({"by_name": {1: {"size": 2}}}, "every key in by_name must be text"),
        ({"by_name": [1]}, "by_name must be dict"),
        ({"in_order": [{"size": 1}, {"size": True}]}, "in_order[1].size must be int"),
        ({"in_order": [3]}, "in_order[0] must be keys and values"),
        ({"shares": {"a": "x"}}, "shares.a must be float"),
        ({"shares": {"a": float("nan")}}, "shares.a must be float"),
        ({"words": [3]}, "words must be str"),
        ({"pair": [1]}, "pair must be tuple"),
    ],
    ids=str,
)
def test_invalid_value_is_named(document, says):
    with pytest.raises(ConfigError) as caught:
        read(document)
    assert says in str(caught.value) and str(caught.value).startswith("t.yaml: ")


def test_a_document_must_be_keys_and_values():
    with pytest.raises(ConfigError, match="top level must be keys and values"):
        dataclass_from_dict(Tree, ["name"], origin="t.yaml", at="")


def test_numbers_pass_one_way_only():
    assert convert(float, 1, origin="o", at="x") == 1.0
    with pytest.raises(ConfigError, match="x must be float"):
        convert(float, 10**400, origin="o", at="x")
    for value in (1.5, True, "1", "fifty", "yes"):
        with pytest.raises(ConfigError, match="x must be int"):
            convert(int, value, origin="o", at="x")


@pytest.mark.parametrize("spelling", ["1.5e6", "1.5e+6", "15e5", "1500000.0", "1_500_000", "1.5M", "1500k"])
def test_a_whole_number_may_be_spelled_in_any_way(spelling, tmp_path):
    (tmp_path / "a.yaml").write_text(f"size: {spelling}")
    leaf = dataclass_from_dict(Leaf, load_yaml(tmp_path / "a.yaml"), origin="a.yaml", at="")
    assert leaf == Leaf(1_500_000) and type(leaf.size) is int


@pytest.mark.parametrize(("text", "says"), [
    ("a: {x: 1}\na: {y: 2}", "'a' appears twice"), ("a:\n  - b:\n      c: 1\n      c: 1", "'a[0].b.c' appears twice"),
])  # fmt: skip
def test_a_key_given_twice_is_named_with_its_lines(text, says, tmp_path):
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ConfigError, match=re.escape(says)) as caught:
        load_yaml(tmp_path / "a.yaml")
    assert "a.yaml" in caught.value.what and "in lines" in caught.value.why


def test_a_key_may_be_there_again_elsewhere_and_in_a_merge(tmp_path):
    (tmp_path / "a.yaml").write_text("a: &base {x: 1, y: 2}\nb: {<<: *base, x: 3}\nc: *base")
    assert load_yaml(tmp_path / "a.yaml") == {"a": {"x": 1, "y": 2}, "b": {"x": 3, "y": 2}, "c": {"x": 1, "y": 2}}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_windows_encodings_are_read(encoding, tmp_path):
    (tmp_path / "a.yaml").write_bytes("name: caf\u00e9\r\n".encode(encoding))
    assert load_yaml(tmp_path / "a.yaml") == {"name": "caf\u00e9"}


def test_long_values_are_shortened():
    assert len(short_repr("x" * 1000)) == 200 and short_repr(10**5000) == "a value too long to show"


def test_keys_that_json_would_rename_are_seen():
    assert has_text_keys({"a": [{"b": 1}]}) and not has_text_keys({"a": [{1: 1}]})


ALIASES = "a0: &a0 [x, x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}, *a{n}]\n" for n in range(30))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("text", "says"), [
    (ALIASES, "more than 50,000 values"), ("a: &a [*a]", "50 levels"), ("[" * 100_000, "50 levels"),
    ("#" * 300_000, "at most 262,144 bytes"), ("a: !!bool maybe", "is not YAML"), ("[a]: 1", "is not YAML"),
], ids=range(6))  # fmt: skip
def test_a_document_past_a_limit_is_refused_before_it_is_built(text, says, tmp_path):
    (tmp_path / "a.yaml").write_text(text)
    with pytest.raises(ConfigError, match=says):
        load_yaml(tmp_path / "a.yaml")


def test_an_error_has_no_control_characters(tmp_path):
    with pytest.raises(ConfigError) as caught:
        load_yaml(tmp_path / "a\x1b[2J\r.yaml")
    assert "a?[2J?.yaml" in str(caught.value)
