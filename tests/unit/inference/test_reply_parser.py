"""What training writes with the chat templates of real families is read back."""

import argparse

import pytest

from swarm.cli.chat import print_answer
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.inference.conversation import Conversation
from swarm.inference.generation import PromptFormat, make_token_sampler
from swarm.inference.opened_model import OpenedModel
from swarm.inference.reply_parser import ReplyParser
from tests.unit.data.chat_support import CHATML
from tests.unit.inference.export.chat_models import family_tokenizer
from tests.unit.inference.test_generation import reads_out

SPECIAL = ["<|im_end|>", "<|eot_id|>", "<end_of_turn>", "[TOOL_CALLS]", "<think>", "</think>"]
SCHEMA = {"type": "object", "properties": {"count": {"type": "integer"}}}
TOOLS = [{"type": "function", "function": {"name": "find", "description": "a", "parameters": SCHEMA}}]


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2_5", "qwen3", "qwen3_6", "qwen3_coder", "llama3_2", "mistral_v3", "gemma3"])
def test_calls_and_thoughts_are_read_as_they_were_trained(family):
    tokenizer = family_tokenizer(family)
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    template, call = ChatTemplate(tokenizer), {"name": "find", "arguments": {"count": 3}}

    def read_back(**answer):
        messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", **answer}]
        [(text, [(start, _)])] = template.write({"messages": messages, "tools": TOOLS})
        prompt, ids = (template.tokens.encode(part).ids for part in (text[:start], text[start:]))
        content, thought, calls = ReplyParser(tokenizer).parse(prompt, ids, is_final=True, tools=TOOLS)
        return content.strip(), thought, calls

    assert read_back(content="", tool_calls=[{"type": "function", "function": call}]) == ("", "", [call])
    assert read_back(content="Yes", reasoning_content="Hm") == ("Yes", "Hm", [])


def test_chat_prints_a_thought_apart_from_its_answer(capsys):
    tokenizer, prompt_format = byte_tokenizer(), PromptFormat(200, 256, 257, is_chat=True)
    tokenizer.chat_template = CHATML
    target = OpenedModel("a parrot", reads_out("<think>\nHm\n</think>\n\nYes"), tokenizer, 300, prompt_format)
    conversation = Conversation(target, choose=make_token_sampler(prompt_format), max_tokens=50, stop_at_newline=True)
    print_answer(conversation, target, argparse.Namespace(json=False), "Is it?")
    assert capsys.readouterr() == ("Yes\n", "(thinking: Hm)\n") and conversation.turns == [("Is it?", "Yes")]
