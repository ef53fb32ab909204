"""No marker or template is applied twice, no cut goes unreported, and answers end where `generate` ends them."""

import json

import numpy as np
import pytest
import torch
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from swarm.data.base.sample import Sample
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.examples.post_training import AnswerEncoder
from swarm.data.rewards.reward import RewardSource
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.stream.concatenated_stream import tokenize_parts
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.stop_tokens import stop_ids
from tests.unit.data.chat_support import examples_of, letter_tokenizer
from tests.unit.post_training.support import LLAMA, run_of

TOKENIZER = letter_tokenizer(adds_start=True)
PROMPT = "<|start|>user: Q<|end|><|start|>assistant:"


def chat(question, answer):
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}


def made(sample, format_name="text", **options):
    maker = make_example_maker(format_name, "answers", TOKENIZER, SpecialTokens(0), length=32, **options)
    return [TOKENIZER.decode(one.tokens) for one in maker.make([SampleGroup((sample,))], np.random.RandomState(0))]


@pytest.mark.parametrize("text", ["a", "<s>a", "a</s>", "<s>a</s>"])
def test_a_document_has_one_start_and_one_end_token(text):
    assert made(Sample("a", text)) == ["<s>a</s>"]
    assert TOKENIZER.decode(np.concatenate([*tokenize_parts([(text, True)] * 2, TOKENIZER)])) == "<s>a</s>" * 2


@pytest.mark.parametrize(
    ("row", "prompt", "answer"),
    [
        ({"prompt": "<s>Q", "completion": " A</s>\n"}, "<s>Q", " A</s>"),
        (chat("Q", "A<|end|>"), PROMPT, " A<|end|>"),
        (chat(f"<s>{PROMPT}", " A</s>"), f"<s>{PROMPT}", " A</s>"),
        (chat("<|start|>user: Q<|end|>", "<|start|>assistant: A"), f"<s>{PROMPT}", " A</s>"),
    ],
)
def test_chats_pairs_and_prompts_are_rendered_once(row, prompt, answer):
    (example,) = examples_of(TOKENIZER, row)
    given = example.answers[0][0]
    assert [*map(TOKENIZER.decode, (example.tokens[:given], example.tokens[given:]))] == [prompt, answer]
    encoder = AnswerEncoder(TOKENIZER)
    last = row["messages"][-1]["content"] if "messages" in row else row["completion"]
    other = json.loads(json.dumps(row).replace("A", "B"))
    for found in (encoder.prompt({**row, "answer": last}), encoder.pair({**row, "rejected": other})[0]):
        assert [TOKENIZER.decode(list(ids)) for ids in found] == [prompt, answer]


def test_the_template_of_another_model_is_reported():
    warnings = []
    examples_of(TOKENIZER, chat("<s>[INST] Q [/INST]", "A"), warn=warnings.append)
    assert "a chat template that is not this model's" in warnings[0]


def test_a_task_that_is_cut_is_reported():
    warnings = []
    made(Sample("a", "A", "Q" * 50, "task"), "p3", warn=warnings.append)
    assert warnings[0].startswith("1 of 1 tasks read are longer than a row (32 tokens)")


def test_sampling_stops_where_generate_does_and_reports_cut_answers(tmp_path):
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**{**LLAMA, "vocab_size": len(TOKENIZER)})).eval()
    model.lm_head = torch.nn.Linear(16, len(TOKENIZER))
    model.lm_head.bias.data[2] = 100  # it writes <|start|>, at which only its generation config stops
    model.generation_config.eos_token_id = [0, 2]
    TOKENIZER.save_pretrained(tmp_path)
    run, warnings = run_of("grpo", reward="regex", max_answer_tokens=5), []

    def sampled():
        tokenizer = AutoTokenizer.from_pretrained(tmp_path)
        sampler = RolloutSampler(run, tokenizer, RewardSource("regex"), warn=warnings.append)
        prompts = sampler.read_prompts([json.dumps({**chat("Q", "A"), "answer": "A", "asked": "Q", "row": {}})])
        try:
            return prompts[0].ids, sampler.sample(model, prompts, generator=None, at_once=1)[0][0].ids
        finally:
            sampler.close()

    assert sampled()[1] == (2,) * 5 and "1 of 1 sampled answers are cut off at max_answer_tokens (5)" in warnings.pop()
    model.generation_config.save_pretrained(tmp_path)
    prompt, answer = sampled()
    assert model.generate(torch.tensor([prompt]), max_new_tokens=5)[0].tolist() == [*prompt, *answer] and not warnings
    assert stop_ids(AutoTokenizer.from_pretrained(tmp_path)) == {0, 2, 3}
