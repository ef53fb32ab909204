"""Which text a run's peers get, from where, and that an event loop never stands still for it."""

import asyncio
import dataclasses
import threading

import pytest
import torch
import yaml

from swarm.config import ModelConfig, PhaseConfig, SourceConfig, run_from_dict
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, next_batch_async
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.concatenated_stream import ConcatenatedStream
from swarm.data.stream.mixture import Mixture
from swarm.data.text.tokenizer import byte_tokenizer, load_tokenizer
from swarm.errors import ConfigError
from swarm.launch.run_choice import complete_run, draft_run
from swarm.peer.data.training_text import open_text
from swarm.train.held_model import check_model

MODEL = {"config": {"model_type": "gptj", "vocab_size": 320, "n_embd": 16, "n_layer": 1, "n_head": 2, "rotary_dim": 4}}


def run_with(**text):
    train = {"sequence_length": 32, "batch_sequences": 4, "total_tokens": 10_000}
    return run_from_dict({"name": "t", "model": MODEL, "train": train, **text}, origin="t.yaml")


@pytest.fixture
def book(tmp_path):
    (tmp_path / "book.txt").write_text("".join(f"sentence {i}. " for i in range(2000)))
    return str(tmp_path / "book.txt")


def opened(run, tmp_path, *, reader="anna", saved=None, tokens=0, warnings=None):
    return open_text(
        run, reader=reader, saved=saved or {}, cache=tmp_path / "cache", swarm_tokens=lambda: tokens,
        warn=(warnings if warnings is not None else []).append, files=LocalFiles(),
    )  # fmt: skip


def test_one_text_without_phases_is_a_packed_stream_as_ever(book, tmp_path):
    stream = opened(run_with(data={"files": [book]}), tmp_path)
    assert isinstance(stream, ConcatenatedStream) and stream.next_batch(3).segments is None
    stream.close()
    assert len(stream.next_batch(1)) == 1


@pytest.mark.parametrize(
    "text",
    [
        {"data": {"files": ["BOOK"]}, "phases": [{"objective": "ul2"}]},
        {"sources": {"book": {"files": ["BOOK"]}}},
    ],
    ids=["phases", "sources"],
)
def test_phases_and_sources_make_a_mixture(text, book, tmp_path):
    place = text.get("data") or text["sources"]["book"]
    place["files"] = [book]
    stream = opened(run_with(**text), tmp_path)
    assert isinstance(stream, Mixture)
    batch = stream.next_batch(4)
    assert batch.tokens.shape == (4, 32)
    stream.close()


@pytest.mark.parametrize("name", ["data", "sources"])
def test_stream_resumes_at_the_checkpoint(name, book, tmp_path):
    run = run_with(**{name: {"files": [book]} if name == "data" else {"book": {"files": [book]}}})
    one = opened(run, tmp_path)
    one.next_batch(5)
    state = one.state()
    rest = one.next_batch(6)
    again = opened(run, tmp_path, saved=state)
    assert again.next_batch(6).tokens.equal(rest.tokens)
    fresh = opened(run, tmp_path)
    assert not fresh.next_batch(6).tokens.equal(rest.tokens)
    for stream in (one, again, fresh):
        stream.close()


@pytest.mark.parametrize("name", ["data", "sources"])
def test_a_picture_beside_the_text_is_left_out_and_said(name, book, tmp_path):
    (tmp_path / "cat.png").write_bytes(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    files, warnings = {"files": [str(tmp_path / "*.*")]}, []
    stream = opened(run_with(**{name: files if name == "data" else {"book": files}}), tmp_path, warnings=warnings)
    assert len(stream.next_batch(2)) == 2
    stream.close()
    assert len(warnings) == 1 and "left out 1 of 2 files (cat.png): " in warnings[0]


def test_a_place_in_other_text_is_a_new_beginning(book, tmp_path):
    run = run_with(sources={"book": {"files": [book]}})
    fresh, odd = opened(run, tmp_path), opened(run, tmp_path, saved={"pass": 3, "position": 2})
    assert fresh.next_batch(4).tokens.equal(odd.next_batch(4).tokens)
    for stream in (fresh, odd):
        stream.close()


def test_objective_without_vocabulary_room_is_refused(book, tmp_path):
    run = run_with(data={"files": [book]}, phases=[{"objective": "ul2"}])
    run = dataclasses.replace(run, model=ModelConfig(config={**MODEL["config"], "vocab_size": 257}))
    with pytest.raises(ConfigError, match="no room"):
        opened(run, tmp_path)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("kind", ["bloom", "gpt_neo"])
def test_a_model_that_ignores_masks_cannot_learn_from_prefixes(kind, book, tmp_path):
    plain = dataclasses.replace(
        run_with(data={"files": [book]}), model=ModelConfig(config={"model_type": kind, "vocab_size": 320})
    )
    check_model(plain)
    run = dataclasses.replace(plain, data=None, sources={"book": SourceConfig(files=[book])})
    check_model(run)
    run = dataclasses.replace(run, phases=[PhaseConfig(objective="prefix")])
    with pytest.raises(ConfigError, match="cannot learn from prefixes"):
        check_model(run)
    with pytest.raises(ConfigError, match="cannot learn"):
        opened(run, tmp_path)


def test_a_model_has_a_row_for_each_token_of_the_text(book, tmp_path):
    """Else the first batch would end the peer, and the next start again, for ever."""
    run = run_with(data={"files": [book]})
    for rows in (257, 256):
        run = dataclasses.replace(run, model=ModelConfig(config={**MODEL["config"], "vocab_size": rows}))
        if rows == 257:
            assert opened(run, tmp_path).next_batch(1).tokens.max() < rows
            continue
        with pytest.raises(ConfigError, match="smaller than the tokenizer") as caught:
            opened(run, tmp_path)
        assert "256" in str(caught.value) and "257" in str(caught.value)


def test_a_run_whose_tokenizer_is_too_large_is_not_published(book, tmp_path):
    """With one from a folder, as most are. What was added to it needs no row, as padding does not."""
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"pad_token": "<pad>"})
    tokenizer.save_pretrained(tmp_path / "tokenizer")
    for rows in (257, 256):
        model = {"config": {**MODEL["config"], "vocab_size": rows}}
        document = {"name": "t", "model": model, "data": {"files": [book]}, "tokenizer": str(tmp_path / "tokenizer")}
        document["fragments"] = 1
        (tmp_path / "run.yaml").write_text(yaml.safe_dump(document))
        if rows == 257:
            assert len(load_tokenizer(complete_run(draft_run(str(tmp_path / "run.yaml")))[0])) == 258
            continue
        with pytest.raises(ConfigError, match="smaller than the tokenizer"):
            complete_run(draft_run(str(tmp_path / "run.yaml")))


class Waiting:
    """Has no text until told to."""

    may_wait = True

    def __init__(self):
        self.there = threading.Event()
        self.closed = False

    def next_batch(self, num_sequences):
        assert self.there.wait(60)
        if self.closed:
            raise TextClosed
        return Batch(torch.zeros(num_sequences, 4, dtype=torch.int64))

    def state(self):
        return {}

    def load_state(self, state):
        pass

    def close(self):
        self.closed = True
        self.there.set()


def test_a_loop_goes_on_while_text_is_waited_for():
    async def play():
        stream, polls = Waiting(), 0
        batch = asyncio.ensure_future(next_batch_async(stream, 2))
        for _ in range(5):
            await asyncio.sleep(0)
            polls += 1
        assert not batch.done() and polls == 5
        stream.there.set()
        assert len(await batch) == 2

    asyncio.run(play())


def test_closing_ends_the_waiting():
    async def play():
        stream = Waiting()
        batch = asyncio.ensure_future(next_batch_async(stream, 2))
        await asyncio.sleep(0)
        stream.close()
        with pytest.raises(TextClosed):
            await batch

    asyncio.run(play())
