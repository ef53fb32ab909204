"""The held-out share, the token estimate and the separator of texts with documents of all sizes and scripts."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest
from benches.quality import distinct_rows
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from swarm.config import DataConfig, ModelConfig, PhaseConfig, RunConfig, SourceConfig
from swarm.config.data import source_to_read
from swarm.data.base.sample import Sample
from swarm.data.base.spread_sample import spread_sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources import shards, text_size
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.data.sources.held_out_split import HeldOutRule, split_samples
from swarm.data.sources.shards import find_shards
from swarm.data.sources.text_size import measure_longest, measure_text
from swarm.data.stream.concatenated_stream import tokenize_parts
from swarm.data.stream.held_out_data import held_out_rows
from swarm.data.stream.row_source import SampleSource
from swarm.shared_data.added_text import write_new_text
from tests.unit.data.task_sets import write_jsonl

WORDS = ("extraordinary ", "river ", "שם ", "河 ")


def word_tokenizer():
    """Each word is one token, so tokens can be counted without it. Their number per byte differs by a factor of 3.5."""
    core = Tokenizer(models.WordLevel({"?": 0, "<|endoftext|>": 1, "<|im_end|>": 2}, unk_token="?"))
    core.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    core.add_special_tokens(["<|endoftext|>", "<|im_end|>"])
    return PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<|im_end|>", chat_template="{{ messages }}")


def documents(seed):
    """From 100 bytes to 10 MB."""
    rng = random.Random(seed)
    count, exponent = [(4, 7), (12, 7), (30, 5), (10, 4), (80, 4.5), (300, 3)][seed % 6]
    sizes = [10 ** rng.uniform(2, exponent) for _ in range(count)]
    words = rng.choices(WORDS, k=count)
    return [f"{rng.random()}" + word * int(size / len(word.encode())) for size, word in zip(sizes, words, strict=True)]


def run_on(folder, texts, **settings):
    folder.mkdir(exist_ok=True)
    for number, text in enumerate(texts):
        (folder / f"{number:03d}.md").write_text(text, encoding="utf-8")
    return RunConfig(name="a", model=ModelConfig(source="a/b"), data=DataConfig(files=[str(folder)]), **settings)


def held_out(texts, percent):
    samples = [Sample(str(number), text) for number, text in enumerate(texts)]
    found = list(split_samples([lambda: samples], HeldOutRule(percent, by_size=True)))
    assert "".join(one.sample.text for one in found) == "".join(texts)
    return sorted(one.sample.text for one in found if one.is_held_out)


def count_tokens(texts):
    return sum(text.count(" ") for text in texts)


@pytest.mark.nightly
@pytest.mark.parametrize("percent", [1, 5])
def test_held_out_share_of_tokens_is_within_a_factor_of_two(percent):
    for seed in range(60):
        texts = documents(seed)
        held = held_out(texts, percent)
        assert 0.5 < count_tokens(held) / count_tokens(texts) / (percent / 100) < 2, seed
        assert held == held_out(texts[::-1], percent)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 7])
def test_token_estimate_does_not_depend_on_the_order_of_files(tmp_path, seed):
    texts = documents(seed)
    for order in (texts, texts[::-1]):
        size = measure_text(run_on(tmp_path, order), word_tokenizer(), LocalFiles())
        assert size.tokens == pytest.approx(count_tokens(texts), rel=0.04)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("row_format", ["chat", "p3"])
@pytest.mark.parametrize("period", [2, 10, 34])
def test_rows_fit_a_minority_of_examples_with_more_tokens_per_byte(tmp_path, period, row_format):
    answers = ["abcdefghi " * 40 if number % period else "a " * 190 for number in range(340)]
    keys = ("prompt", "completion") if row_format == "chat" else ("inputs", "targets")
    path = write_jsonl(tmp_path / "a.jsonl", [dict(zip(keys, ("Why? ", answer), strict=True)) for answer in answers])
    run = distinct_rows.run_on({"sources": {"a": {"format": row_format, "files": [str(path)]}}})
    assert measure_text(run, word_tokenizer(), LocalFiles()).usual_longest >= 190
    assert measure_longest(run.sources["a"], word_tokenizer(), LocalFiles(), 256) >= 190


def _chat(*lengths):
    roles = ("user", "assistant") * len(lengths)
    return {"messages": [{"role": role, "content": "a " * n} for role, n in zip(roles, lengths, strict=False)]}


@pytest.mark.parametrize(
    ("row", "cut_prompts", "kept"),
    [
        (_chat(150, 10), False, 160),
        (_chat(300, 10), False, 0),
        (_chat(90_000, 10), False, 0),
        (_chat(90_000, 10), True, 200),
        (_chat(10, 90_000), False, 200),
        (_chat(*[50, 50] * 100), False, 10_000),
        ({"prompt": "a " * 90_000, "completion": "a"}, False, 0),
        ({"prompt": "a", "completion": "a " * 5_000}, False, 200),
    ],
)
def test_only_the_tokens_that_rows_keep_are_counted(tmp_path, row, cut_prompts, kept):
    tokenizer = word_tokenizer()
    tokenizer.chat_template = "{% for message in messages %}{{ message.content + eos_token }}{% endfor %}"

    def measured(rows):
        source = {"format": "chat", "files": [str(write_jsonl(tmp_path / "a.jsonl", rows))], "cut_prompts": cut_prompts}
        run = distinct_rows.run_on({"sources": {"a": source}})
        longest = measure_longest(run.sources["a"], tokenizer, LocalFiles(), 200)
        return measure_text(run, tokenizer, LocalFiles(), longest_row=200).tokens, longest

    usual, usual_longest = measured([_chat(5, 5)] * 100)
    tokens, longest = measured([*[_chat(5, 5)] * 100, row])
    assert tokens - usual == pytest.approx(kept, rel=0.05, abs=5)
    assert (longest == usual_longest) == (kept == 0)


def test_sample_covers_sorted_and_alternating_rows():
    chosen = np.array(spread_sample(range(12_800), 200))
    assert len(chosen) == 200
    assert all(40 <= count <= 60 for groups in (chosen // 3200, chosen % 4) for count in np.bincount(groups))


@pytest.mark.parametrize(("count", "words"), [(12, 10), (100, 400)])
def test_most_documents_are_trained_up_to_their_end(count, words):
    texts = [f"{number:04d} " * words for number in range(count)]
    touched = {word for piece in held_out(texts, 5) for word in piece.split() if len(word) == 4}
    assert 1 <= len(touched) <= count / 8


def test_short_documents_stay_whole():
    for seed in range(30):
        texts = [f"Note {number} of {seed}." for number in range(60)]
        assert set(held_out(texts, 5)) < set(texts)


@pytest.mark.parametrize(("by", "share"), [("document", 1.0), ("size", 0.04)])
def test_book_is_held_out_whole_only_by_document(tmp_path, by, share):
    editions = (Sample("", f"{number} " + "river " * 20_000) for number in range(999))
    book = next(filter(HeldOutRule(4).excludes, editions)).text
    source = run_on(tmp_path, [book, "Buy milk.", "Call."]).named_sources()["data"]
    source = replace(source, held_out_by=by)
    said = []
    held = sum(len(sample.text) for sample in SampleSource("data", source, warn=said.append).held_out())
    assert held / len(book) == pytest.approx(share, rel=0.05)
    assert any("99 % of the text is held out" in text for text in said) == (by == "document")


def test_split_document_is_not_added_again(tmp_path):
    book = " ".join(map(str, range(30_000)))
    run = run_on(tmp_path / "text", [book])
    store = ChunkStore.open(tmp_path / "shared", write_shared_text(run, tmp_path / "shared"))
    (tmp_path / "more.json").write_text(json.dumps([{"text": book}, {"text": "New."}]))
    shards = find_shards(SourceConfig(files=[str(tmp_path / "more.json")]))
    assert write_new_text(tmp_path / "new", shards, store, source="data", key="", held_out_percent=4).text.samples == 1


def test_documents_end_with_the_separator_of_pretraining(tmp_path):
    separator = 1
    tokenizer = word_tokenizer()
    source = source_to_read(DataConfig(), is_concatenated=True)
    parts = [("a", True), ("b" + tokenizer.decode([separator]), True)]
    assert np.concatenate([*tokenize_parts(parts, tokenizer, source)]).tolist() == [0, separator] * 2
    run = run_on(tmp_path, [f"note {number}" for number in range(100)], phases=[PhaseConfig()])
    assert held_out_rows(run, tokenizer, vocabulary=3)["data"].tokens[0, :3].tolist() == [0, 0, separator]


def chat_row(question, words):
    messages = [{"role": "user", "content": question}, {"role": "assistant", "content": "river " * words}]
    return {"messages": messages}


def held_out_questions(folder, rows, by="size"):
    (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    source = SourceConfig(format="chat", files=[str(folder / "chats.jsonl")], held_out_percent=5, held_out_by=by)
    run = RunConfig(name="a", model=ModelConfig(source="a/b"), sources={"data": source})
    samples = SampleSource("data", run.named_sources()["data"])
    held = sorted(json.loads(sample.text)["messages"][0]["content"] for sample in samples.held_out())
    assert len(held) + len(samples.train()) == len(rows)
    return held


@pytest.mark.slow
def test_long_chat_is_trained_on_if_it_exceeds_the_held_out_share(tmp_path):
    questions = [f"Question {number}" for number in range(200)]
    first, *others = held_out_questions(tmp_path, [chat_row(one, 5) for one in questions])
    rows = [chat_row(one, 50_000 if one == first else 5) for one in questions]
    assert held_out_questions(tmp_path, rows) == held_out_questions(tmp_path, rows[::-1]) == others
    assert held_out_questions(tmp_path, rows, by="document") == [first, *others]
    assert held_out_questions(tmp_path, [*rows, chat_row(first, 5)]) == [first, first, *others]
    assert held_out_questions(tmp_path, [chat_row(one, 6_000) for one in questions]) == [first, *others]


def test_size_of_many_small_files_is_estimated_from_some(tmp_path, monkeypatch):
    monkeypatch.setattr(text_size, "MEASURED_FILES", 100)
    for number in range(600):
        (tmp_path / f"{number}.txt").write_text(f"{number} " + "river " * 9)
    for number in range(10):
        (tmp_path / f"{number}.md").write_text(f"{number} " + "ocean " * 999)
    (tmp_path / "book.txt").write_text("delta " * 10_000)
    run = distinct_rows.run_on({"sources": {"a": {"format": "text", "files": [str(tmp_path)]}}})
    opened = []
    read = shards.read_samples
    monkeypatch.setattr(shards, "read_samples", lambda path, *rest: opened.append(path.name) or read(path, *rest))

    estimate = measure_text(run, word_tokenizer(), LocalFiles())
    assert len(opened) < 150
    assert {"book.txt", *(f"{number}.md" for number in range(10))} <= set(opened)

    seen = []
    exact = measure_text(run, word_tokenizer(), LocalFiles(), on_sample=seen.append)
    assert len(seen) == exact.documents == 611
    assert estimate.tokens == pytest.approx(exact.tokens, rel=0.05)
