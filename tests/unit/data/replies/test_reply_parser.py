"""Replies that training would not write in just this way, and the commands that show and score them."""

import argparse
import copy

import pytest
from trl.chat_template_utils import gptoss_template, lfm2_2_5_v3_template, llama3_template

from swarm.cli.chat import print_answer
from swarm.data.replies.reply_parser import reply_parser
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation.dataset import make_dataset
from swarm.evaluation.offline.task_accuracy import ask_questions
from swarm.inference.conversation import Conversation
from swarm.inference.generation import PromptFormat, make_token_sampler
from swarm.inference.opened_model import OpenedModel
from swarm.inference.prompt_format import make_prompt_format
from swarm.inference.system_prompt import with_default_system
from tests.unit.data.chat_support import CHATML, letter_tokenizer, trl_tokenizer
from tests.unit.data.replies.test_round_trip import CALLS, TOOLS, assert_round_trip
from tests.unit.inference.test_generation import Parrot, reads_out

QUESTION = {"role": "user", "content": "Hi"}


def labeled():
    tokenizer = letter_tokenizer()
    tokenizer.add_tokens(["<|spam|>", "<|ham|>", "<|pad|>"], special_tokens=True)
    tokenizer.pad_token = "<|pad|>"
    return tokenizer


def parsed(tokenizer, text, **options):
    prompt = ChatTemplate(tokenizer).question_ids([QUESTION], options.get("tools"))
    return reply_parser(tokenizer).parse(prompt, tokenizer.encode(text), **options)


def model_that_says(tokenizer, text):
    written = [*tokenizer.encode(text), tokenizer.eos_token_id]
    parrot = Parrot(lambda ids: written[(len(parrot.shown) - 1) % len(written)])
    prompt_format = make_prompt_format(tokenizer, sequence_length=4000, vocabulary=300, is_chat=True)
    return OpenedModel("a parrot", parrot, tokenizer, 300, prompt_format)


def test_only_padding_stops_and_the_templates_tokens_are_dropped():
    tokenizer = labeled()
    text = "<|spam|><|pad|> a<|start|><|end|>"
    assert parsed(tokenizer, text).content == reply_parser(tokenizer).text(tokenizer.encode(text)) == "<|spam|> a"


def test_labels_that_an_exported_system_prompt_names_are_kept():
    tokenizer = with_default_system(labeled(), "Say <|spam|> or <|ham|>, after your <reasoning>.")
    assert parsed(tokenizer, "<reasoning>a</reasoning><|ham|>").content == "<reasoning>a</reasoning><|ham|>"


def test_a_control_token_that_is_only_spelled_stays_text():
    tokenizer = letter_tokenizer()
    ids = tokenizer.encode("<|start|>Type <|") + tokenizer.encode("start|>.")
    assert reply_parser(tokenizer).parse([], ids).content == "Type <|start|>."


@pytest.mark.parametrize("ending", ["", " after the rain"])
def test_a_model_that_always_gives_one_label_is_right_half_of_the_time(ending):
    tokenizer = labeled()
    rows = [{"messages": [QUESTION, {"role": "assistant", "content": f"<|{one}|>{ending}"}]} for one in ("spam", "ham")]
    dataset = make_dataset({"mail": rows}, [], tokenizer, length=200, is_scored=True)
    [score], answers = ask_questions(model_that_says(tokenizer, f"<|spam|>{ending}"), dataset)
    assert score.quasi_exact_match == 0.5 and answers[0]["answer"] == f"<|spam|>{ending}"


@pytest.mark.parametrize("end", ["</think>", "</thought>"])
def test_a_thought_may_begin_in_the_prompt(end):
    start = end.replace("/", "")
    tokenizer = letter_tokenizer(CHATML + f"{{{{ '{start}' if add_generation_prompt }}}}")
    tokenizer.add_tokens([end], special_tokens=True)
    assert parsed(tokenizer, f"no?{end}yes") == ("yes", "no?", []) and parsed(tokenizer, "yes") == ("", "yes", [])
    may_think = reply_parser(tokenizer).may_think
    assert may_think(tokenizer.encode(f"Q{start}\n")) and not may_think(tokenizer.encode(f"Q{start}{end}\n"))
    assert not reply_parser(letter_tokenizer()).may_think([5])


@pytest.mark.slow_repeats
@pytest.mark.parametrize("own", [None, gptoss_template])
def test_gpt_oss_is_read_as_the_published_model_writes(own):
    tokenizer = trl_tokenizer("gptoss")
    tokenizer.add_tokens(["<|constrain|>"], special_tokens=True)
    tokenizer.response_template = own
    parts = "analysis<|message|>Hm.", "commentary<|message|>Wait.", "commentary to=functions.find <|constrain|>json"
    text = "<|end|><|start|>assistant".join(f"<|channel|>{part}" for part in parts) + '<|message|>{"count": 4}<|call|>'
    assert parsed(tokenizer, text, tools=TOOLS) == ("Wait.", "Hm.", CALLS[1:])
    ids = tokenizer.encode(text.partition(" to=")[0] + "<|message|>")
    assert reply_parser(tokenizer).whole([], ids) == "<think>\nHm.\n</think>\n\nWait."


@pytest.mark.slow
def test_gemma_4_has_thoughts_that_its_template_only_removes():
    assert parsed(trl_tokenizer("gemma4"), "<|channel>thought\nHm.<channel|>Yes") == ("Yes", "Hm.", [])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "thinks"), [("gptoss", True), ("qwen3", True), ("gemma4", False), ("llama3", False)])
def test_only_a_model_that_thinks_by_default_gets_room_for_it(name, thinks):
    tokenizer = trl_tokenizer(name)
    assert reply_parser(tokenizer).may_think(ChatTemplate(tokenizer).question_ids([QUESTION])) == thinks


def test_a_tokenizer_may_describe_replies_that_its_template_does_not_write():
    tokenizer = letter_tokenizer()
    call = {"open": "CALL", "close": "END", "content": "json"}
    fields = {"thinking": {"open": "((", "close": "))"}, "content": {"open": "SAY "}, "tool_calls": call}
    tokenizer.response_template = {"start_anchor": "assistant", "fields": fields}
    text = '((Hm.))SAY YesCALL{"name": "find", "arguments": {"count": 4}}END'
    assert parsed(tokenizer, text, tools=TOOLS) == ("Yes", "Hm.", CALLS[1:])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "own"), [("llama3_2", llama3_template), ("lfm2_2_5_v3", lfm2_2_5_v3_template)])
def test_a_published_description_does_not_spoil_the_round_trip(name, own):
    tokenizer = trl_tokenizer(name)
    tokenizer.response_template = copy.deepcopy(own)
    assert_round_trip(tokenizer)
    assert parsed(tokenizer, "</think>Yes, f(x) is.", tools=TOOLS, is_final=False).content.endswith("Yes, f(x) is.")


@pytest.mark.slow
def test_calls_are_scored_by_their_names_and_arguments():
    tokenizer = trl_tokenizer("gptoss")
    answers = [{"role": "assistant", "content": "", "tool_calls": [{"function": call}]} for call in CALLS]
    rows = [{"messages": [QUESTION, answer], "tools": TOOLS} for answer in answers]
    dataset = make_dataset({"calls": rows}, [], tokenizer, length=3000, is_scored=True)
    target = model_that_says(tokenizer, '<|channel|>commentary to=functions.find<|message|>{"count":4}')
    assert [row["reward"] for row in ask_questions(target, dataset)[1]] == [0, 1]


def test_chat_prints_a_thought_apart_from_its_answer(capsys):
    tokenizer, prompt_format = byte_tokenizer(), PromptFormat(200, 256, 257, is_chat=True)
    tokenizer.chat_template = CHATML
    target = OpenedModel("a parrot", reads_out("<think>\nHm\n</think>\n\nYes"), tokenizer, 300, prompt_format)
    conversation = Conversation(target, choose=make_token_sampler(prompt_format), max_tokens=50, stop_at_newline=True)
    print_answer(conversation, target, argparse.Namespace(json=False), "Is it?")
    assert capsys.readouterr() == ("Yes\n", "(thinking: Hm)\n") and conversation.turns == [("Is it?", "Yes")]
