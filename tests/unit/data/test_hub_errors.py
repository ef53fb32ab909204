"""The hub as it is on a bad day: busy, out of order, closed to strangers. And GPT-JT's recipe on a good one."""

import dataclasses
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import datasets
import pytest
from huggingface_hub import close_session

from swarm.config import DataConfig, ModelConfig, RunConfig, SourceConfig, load_run
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.hub_commits import current_commits, with_commits
from swarm.data.sources.shards import find_shards
from swarm.data.stream.mixture import Mixture, open_mixture
from swarm.data.text.tokenizer import byte_tokenizer, load_tokenizer
from swarm.errors import ConfigError, NetworkError, SwarmError
from swarm.evaluation.offline.raft_benchmark_files import read_tasks
from swarm.launch import model_details
from swarm.model.architecture import architecture
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint
from tests.hub_support import SmallHub, small_hub
from tests.unit.data.raft_support import made_up, write_csv, write_parquet
from tests.unit.data.task_sets import run_over, write_jsonl

PARQUET = "refs/convert/parquet"
RECIPE = Path(__file__).parents[3] / "peers" / "runs" / "gpt-jt.yaml"
WORDS = "the quick brown fox jumps over a lazy dog and runs on "


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SmallHub]:
    with small_hub(tmp_path, monkeypatch) as server:
        yield server


def write_rows(path: Path, rows: list[dict[str, Any]]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    datasets.Dataset.from_list(rows).to_parquet(path)


def run_of(name: str) -> RunConfig:
    return RunConfig(name="test", model=ModelConfig(source=name), data=DataConfig(stdlib=True), tokenizer=name)


READERS: dict[str, Callable[[str], object]] = {
    "model": lambda name: architecture(run_of(name)),
    "weights": SafetensorsCheckpoint,
    "tokenizer": lambda name: load_tokenizer(run_of(name)),
    "data set": lambda name: find_shards(SourceConfig(hub=name, streaming=True)),
}


def refusal(kind: str, name: str) -> SwarmError:
    with pytest.raises(SwarmError) as caught:
        READERS[kind](name)
    assert name in caught.value.what
    return caught.value


@pytest.mark.parametrize("kind", READERS)
def test_a_hub_that_is_busy_is_asked_again_and_then_named(kind: str, hub: SmallHub) -> None:
    hub.answers["some/thing"] = (429, {"Retry-After": "30"})
    error = refusal(kind, "some/thing")
    assert isinstance(error, NetworkError) and "429: too many requests" in error.why
    assert "in 30 seconds" in error.do and "hf auth login" in error.do
    assert len(hub.waits) >= 5 and min(hub.waits) >= 30, "it is asked again when it says, and not earlier"


@pytest.mark.slow_repeats
@pytest.mark.parametrize("status", [500, 503])
@pytest.mark.parametrize("kind", READERS)
def test_a_hub_that_is_out_of_order_is_not_a_wrong_name(kind: str, status: int, hub: SmallHub) -> None:
    hub.answers["some/thing"] = (status, {})
    error = refusal(kind, "some/thing")
    assert isinstance(error, NetworkError) and f"answers {status}" in error.why and "try again" in error.do
    assert len(hub.waits) >= 5


@pytest.mark.parametrize("kind", READERS)
def test_gated_or_private_repository_explains_how_to_log_in(kind: str, hub: SmallHub) -> None:
    hub.answers["some/gated"] = (403, {"X-Error-Code": "GatedRepo"})
    error = refusal(kind, "some/gated")
    assert isinstance(error, ConfigError) and "gated" in error.why and "hf auth login" in error.do
    error = refusal(kind, "some/private")
    assert isinstance(error, ConfigError) and "HF_TOKEN" in error.do
    assert hub.waits == [], "to ask again would not help"


@pytest.mark.parametrize("kind", READERS)
def test_a_used_up_allowance_is_named(kind: str, hub: SmallHub) -> None:
    hub.answers["some/thing"] = (402, {"X-Error-Code": "EgressLimitReached"})
    error = refusal(kind, "some/thing")
    assert "download allowance" in error.why and "check" not in error.do


@pytest.mark.parametrize("content", [None, "no certificate"])
@pytest.mark.parametrize("kind", ["model", "tokenizer"])
def test_unreadable_certificates_are_named(kind, content, hub, tmp_path, monkeypatch):
    if content:
        (tmp_path / "ca.pem").write_text(content)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    close_session()
    try:
        error = refusal(kind, "some/thing")
    finally:
        close_session()
    assert "SSL_CERT_FILE" in error.why and "unset it" in error.do


@pytest.mark.parametrize("kind", ["model", "weights", "tokenizer"])
def test_a_bare_401_means_a_wrong_name(kind: str, hub: SmallHub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.utils._http.REPO_API_REGEX", re.compile("^http://"))  # it expects https
    hub.answers["some/typo"] = (401, {})
    assert "does not exist" in refusal(kind, "some/typo").why
    hub.answers["some/typo"] = (401, {"X-Error-Message": "Invalid credentials in Authorization header"})
    assert "does not accept your token" in refusal(kind, "some/typo").why


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", READERS)
def test_a_bare_403_may_come_from_a_proxy_or_mirror(kind: str, hub: SmallHub) -> None:
    hub.answers["some/blocked"] = (403, {})
    error = refusal(kind, "some/blocked")
    assert isinstance(error, ConfigError) and "403: access is denied" in error.why
    assert "proxy" in error.do and "hf auth login" in error.do


@pytest.mark.slow
def test_a_token_opens_what_is_private(hub: SmallHub, monkeypatch: pytest.MonkeyPatch) -> None:
    model, rows = hub.add("models", "my/model"), hub.add("datasets", "my/letters")
    byte_tokenizer().save_pretrained(model)
    (model / "config.json").write_text('{"model_type": "gpt2", "n_layer": 3}')
    write_jsonl(rows / "a.jsonl", [{"text": "Dear you"}])
    hub.tokens = {"my/model": "hf_mine", "my/letters": "hf_mine"}
    monkeypatch.setenv("HF_TOKEN", "hf_mine")
    assert len(load_tokenizer(run_of("my/model"))) == 257
    assert architecture(run_of("my/model")).num_hidden_layers == 3
    for streaming in (True, False):
        [shard] = find_shards(SourceConfig(hub="my/letters", streaming=streaming))
        assert [sample.text for sample in shard.samples()] == ["Dear you"]


def test_a_subset_of_converted_files_is_a_folder(hub: SmallHub) -> None:
    top = hub.add("datasets", "some/tasks", PARQUET)
    for subset in ("one", "two"):
        for split in ("train", "test"):
            write_rows(top / subset / split / "0000.parquet", [{"inputs": f"{subset} {split}?", "targets": "yes"}] * 4)
    for streaming, split, number in [(True, "train", 4), (False, "train", 4), (False, "test[:50%]", 2)]:
        source = SourceConfig(
            format="p3", hub="some/tasks", revision=PARQUET, subset="two", split=split, streaming=streaming
        )
        [shard] = find_shards(source)
        assert [sample.prompt for sample in shard.samples()] == [f"two {split[:5].strip('[')}?"] * number


def test_raft_is_read_as_the_hub_has_it(hub: SmallHub) -> None:
    tasks = ("ade_corpus_v2", "overruling")
    hub.answers["ought/raft"] = (503, {})
    with pytest.raises(NetworkError, match="cannot load RAFT's overruling") as caught:
        read_tasks("ought/raft", names=["overruling"], say=lambda text: None)
    assert "503" in caught.value.why
    hub.answers.clear()
    top = hub.add("datasets", "ought/raft", PARQUET)
    for task in tasks:
        for split in ("train", "test"):
            write_parquet(top / task / split / "0000.parquet", task, made_up(task))
    found = read_tasks("ought/raft", names=tasks, say=lambda text: None)
    assert [(task.name, len(task.rows), len(task.labels)) for task in found] == [(task, 50, 2) for task in tasks]


def test_raft_is_read_from_main_if_that_has_its_files(hub: SmallHub) -> None:
    write_csv(hub.add("datasets", "ought/raft") / "data", "overruling", made_up("overruling"))
    [task] = read_tasks("ought/raft", names=["overruling"], say=lambda text: None)
    assert len(task.rows) == 50


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("branches", "stated", "read"),
    [(["main", PARQUET], None, "main"), ([PARQUET], None, PARQUET), (["main", PARQUET], PARQUET, PARQUET)],
)
def test_main_is_preferred_unless_a_revision_is_stated(hub: SmallHub, branches, stated, read) -> None:
    for branch in branches:
        path = "one/train-0.parquet" if branch == "main" else "one/train/0000.parquet"
        write_rows(hub.add("datasets", "bigscience/P3", branch) / path, [{"inputs": branch, "targets": "yes"}])
    recipe = load_run(RECIPE)
    run = recipe.with_sources({"p3": dataclasses.replace(recipe.sources["p3"], revision=stated)}, phases=[])
    for one in (run, with_commits(run, current_commits(run))):
        [shard] = find_shards(one.sources["p3"])
        assert [sample.prompt for sample in shard.samples()] == [read]


@pytest.mark.slow
def test_a_missing_source_of_a_later_phase_is_named_at_the_start(hub: SmallHub, tmp_path: Path, monkeypatch) -> None:
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": f"{number} {WORDS}"} for number in range(200)])
    sources = {"text": {"files": [str(text)]}, "gone": {"hub": "some/gone", "streaming": True}}
    run = run_over(sources, phases=[{"tokens": 500_000, "mixture": {"text": 1}}, {"mixture": {"gone": 1}}])
    run = dataclasses.replace(run, fragments=1)
    said: list[str] = []
    mixture = open_mixture(run, byte_tokenizer(), vocabulary=320, reader="me", swarm_tokens=lambda: 0, warn=said.append)
    mixture.start()
    mixture.close()
    assert len(said) == 1 and said[0].startswith("phase 2 needs the source 'gone', which cannot be read")

    monkeypatch.setattr(model_details, "with_model_details", lambda run, **options: run)
    start = partial(model_details.run_to_start, run, None, folder=None, files=LocalFiles(), emit=print)
    with pytest.raises(ConfigError, match="some/gone"):
        start()


def tokens_of(mixture: Mixture) -> dict[str, int]:
    [phase] = mixture.state()["phases"].values()
    return dict(phase["tokens"])


@pytest.mark.nightly
def test_a_source_that_is_out_of_order_is_made_up_for_when_it_is_back(hub: SmallHub) -> None:
    for name in ("good", "bad"):
        write_rows(hub.add("datasets", f"some/{name}") / "train.parquet", [{"text": WORDS * 9}] * 200)
    sources = {name: {"hub": f"some/{name}", "streaming": True} for name in ("good", "bad")}
    run = run_over(sources, phases=[{"tokens": 1_000_000, "objective": "causal", "mixture": {"good": 1, "bad": 1}}])
    hub.answers["some/bad"] = (503, {})
    said: list[str] = []
    mixture = open_mixture(run, byte_tokenizer(), vocabulary=320, reader="me", swarm_tokens=lambda: 0, warn=said.append)
    mixture.start()
    try:
        for _ in range(20):
            mixture.next_batch(4)
        assert "'bad' has stalled" in said[0] and "answers 503" in said[0] and tokens_of(mixture)["bad"] == 0
        hub.answers.clear()
        while tokens_of(mixture)["bad"] < 0.99 * tokens_of(mixture)["good"]:
            mixture.next_batch(4)
        assert "'bad' has recovered" in said[-1]
        hub.answers["some/bad"] = (503, {})  # while it is read
        while len(said) == 2:
            mixture.next_batch(4)
        assert "'bad' has stalled" in said[-1] and "answers 503" in said[-1], "it is not taken for damaged"
        hub.answers.clear()
        while len(said) == 3:
            mixture.next_batch(4)
        assert "'bad' has recovered" in said[-1]
    finally:
        mixture.close()


@pytest.mark.nightly
def test_every_source_of_the_recipe_draws_its_share(hub: SmallHub) -> None:
    """Its data sets are laid out as on the hub's pages, with other columns in some tasks of P3."""
    pile, flan = hub.add("datasets", "EleutherAI/the_pile_deduplicated"), hub.add("datasets", "Open-Orca/FLAN")
    p3 = hub.add("datasets", "bigscience/P3", PARQUET)
    ni = hub.add("datasets", "Muennighoff/natural-instructions", PARQUET)
    questions = [f"{number} {WORDS * 5}" for number in range(300)]
    for number in range(2):
        write_rows(pile / "data" / f"train-0000{number}-of-00002.parquet", [{"text": WORDS * 40}] * 300)
    for folder in ("cot_fsopt_data", "cot_zsopt_data", "flan_fsopt_data"):
        row = {"targets": WORDS, "_task_name": folder, "_template_type": "x"}
        write_rows(flan / folder / "part.0.parquet", [row | {"inputs": one} for one in questions])
    for task, more in {"ag_news": {"answer_choices": ["a", "b"]}, "qa": {}, "rte_score_eval": {"idx": [1]}}.items():
        row = {"inputs": [1], "targets": [2], "targets_pretokenized": "yes", **more}
        write_rows(p3 / task / "train" / "0000.parquet", [row | {"inputs_pretokenized": one} for one in questions])
    for split in ("train", "test"):
        rows = [
            {"task_name": f"t{i % 9}", "id": f"{i}", "definition": "Do.", "inputs": question, "targets": "no"}
            for i, question in enumerate(questions)
        ]
        write_rows(ni / "default" / split / "0000.parquet", rows)
    recipe, said = load_run(RECIPE), list[str]()
    mixture = open_mixture(
        dataclasses.replace(recipe, tokenizer="bytes"),
        byte_tokenizer(),
        vocabulary=50400,
        reader="me",
        swarm_tokens=lambda: 2_620_000_000,
        warn=said.append,
    )
    mixture.start()
    try:
        targets: Counter[str] = Counter()
        tokens = tokens_of(mixture)
        for _ in range(640):
            before = tokens
            row = mixture.next_batch(1)
            tokens = tokens_of(mixture)
            targets[next(name for name in tokens if tokens[name] != before[name])] += row.num_targets
    finally:
        mixture.close()
    shares = {name: count / sum(tokens.values()) for name, count in tokens.items()}
    assert sorted(said) == [
        "the source 'cot': the column '_template_type' is ignored",
        "the source 'p3': the column 'answer_choices' is ignored",
    ]
    assert sum(tokens.values()) > 1_000_000
    assert shares == pytest.approx({"cot": 0.05, "p3": 0.2, "ni": 0.2, "pile": 0.55}, abs=0.005)
    assert all(0.5 < targets[name] / targets.total() / share < 2 for name, share in shares.items()), targets
