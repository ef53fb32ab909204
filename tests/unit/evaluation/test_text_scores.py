"""Scores and sample prompts of plain text."""

import math

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from swarm.checkpoint.scores.validation_record import ValidationRecord, read_validations, write_validations
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.comparison import compare
from swarm.evaluation.dataset import Dataset, Subset, text_example
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import validation_of
from swarm.home.run_store import RunStore
from swarm.inference.generation import PromptFormat
from swarm.inference.local_model import LocalModel
from swarm.ui.trackers import metrics_of

TOKENIZER = byte_tokenizer()


def example(content, source=""):
    return text_example(Batch(torch.tensor([list(content)])), TOKENIZER, source)


@pytest.mark.parametrize(
    ("content", "prompt"),
    [
        (b"ck brown fox jumps overboard", " brown fox jumps"),
        (b"The brown fox jumps overboard", "The brown fox jumps"),
        ("天地玄黄宇宙洪荒日月".encode()[1:], "地玄黄宇宙洪"),
        (b"ab", "ab"),
    ],
)
def test_a_prompt_has_whole_words(content, prompt):
    assert example(content).text == prompt


def test_bits_per_byte_and_source_losses_are_reported_and_stored(tmp_path):
    measured = Measurement(Dataset(TOKENIZER, [example(b"abcd", "novels"), example(b"ab", "tales")]))
    measured.add_losses(0, [math.log(2)])
    measured.add_losses(1, [math.log(32)])
    subset = Subset([0, 1], [])
    result = validation_of(measured, subset)
    assert result.bits_per_byte == compare(measured, measured, subset).bits_per_byte.after == 2.0
    assert metrics_of(result)[0].items() >= {"eval/novels_loss": 0.6931, "eval/bits_per_byte": 2.0}.items()
    record = ValidationRecord("", result, result, result, (result,))
    write_validations(RunStore(tmp_path), record)
    assert read_validations(RunStore(tmp_path)) == record


@pytest.mark.parametrize(
    ("context", "shapes"), [(64, [(4, 64), (1, 64), (1, 40), (2, 64)]), (512, [(1, 64)] * 5 + [(1, 40), (1, 128)])]
)
def test_rows_of_a_short_context_share_a_pass_and_keep_their_losses(context, shapes):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LocalModel(LlamaForCausalLM(LlamaConfig(**sizes, vocab_size=257, max_position_embeddings=context)))
    rows = [Batch(torch.randint(97, 123, (1, length))) for length in (64, 64, 64, 64, 64, 40, 64, 64)]
    rows[-1] = Batch(rows[-1].tokens, (((0, 20), (5, 44)),))
    dataset = Dataset(TOKENIZER, [text_example(row, TOKENIZER) for row in rows])
    together, singly = Measurement(dataset), Measurement(dataset)
    prompt_format = PromptFormat(sequence_length=64, end=256, num_tokens=257)
    for index in range(len(rows)):
        singly.measure(model, prompt_format, Subset([index], []))
    passes = []
    model.module.get_input_embeddings().register_forward_pre_hook(lambda _, args: passes.append(args[0].shape))
    together.measure(model, prompt_format, Subset(list(range(len(rows))), []))
    assert passes == shapes
    for index in range(len(rows)):
        assert together.log_probs[index][0] == pytest.approx(singly.log_probs[index][0], abs=1e-5)
