"""What training writes with each chat template that TRL ships is read back, token by token."""

from itertools import pairwise, takewhile

import pytest

from swarm.data.replies.reply_parser import reply_parser
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.stop_tokens import stop_ids
from tests.unit.data.chat_support import CHATML, TRL_TEMPLATES, letter_tokenizer, trl_tokenizer

FAMILIES = ["gptoss", "gemma4", "qwen3_5_think", "mistral_medium_3_5", "llama3_2", "lfm2_2_5", "deepseekv3", "inkling"]
OTHERS = sorted(
    {file.stem for file in TRL_TEMPLATES.glob("*.jinja") if not file.stem.endswith("_training")} - {*FAMILIES}
)
TYPES = {"place": "string", "code": "string", "count": "integer", "exact": "boolean", "filter": "object"}
SCHEMA = {"type": "object", "properties": {key: {"type": kind, "description": "a"} for key, kind in TYPES.items()}}
TOOLS = [{"type": "function", "function": {"name": "find", "description": "a", "parameters": SCHEMA}}]
ARGUMENTS = {"place": "São Paulo, (BR)", "code": "007", "count": 3, "exact": True, "filter": {"tags": ["a", 1, False]}}
CALLS = [{"name": "find", "arguments": ARGUMENTS}, {"name": "find", "arguments": {"count": 4}}]
ANSWER, THOUGHT = "<spam> 1 < 2, see f(x)\n\n[a] é", "Hm, <b>.\nSo."


def generated(tokenizer, answer, tools=None):
    """The prompt, and the tokens up to the first stop token, as training writes this answer."""
    template = ChatTemplate(tokenizer)
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", **answer}]
    [text] = template.write({"messages": messages, "tools": tools})
    ids, [(start, _)] = template.tokens.encode_answers(*text)
    stops = stop_ids(tokenizer)
    assert stops & {*ids[start:]}
    return ids[:start], list(takewhile(lambda token: token not in stops, ids[start:]))


def assert_round_trip(tokenizer):
    parser, traits = reply_parser(tokenizer), ChatTemplate(tokenizer).traits.given(TOOLS)

    def read(content, thought="", calls=()):
        answer = {"content": content} | ({"reasoning_content": thought} if thought else {})
        answer |= {"tool_calls": [{"type": "function", "function": one} for one in calls]} if calls else {}
        tools = TOOLS if calls else None
        prompt, ids = generated(tokenizer, answer, tools)
        final = parser.parse(prompt, ids, tools=tools)
        steps = [parser.parse(prompt, ids[:end], is_final=False, tools=tools) for end in range(1, len(ids), 5)]
        for before, after in pairwise([*steps, final]):  # what has been streamed is never taken back
            assert after.content.startswith(before.content)
            assert after.thought.startswith(before.thought)
        return final.content.strip(), final.thought, list(final.calls), tokenizer.decode(ids)

    assert read(ANSWER)[:3] == (ANSWER, "", [])
    assert read(ANSWER, THOUGHT)[:3] == (ANSWER, THOUGHT, [])
    assert read("", calls=CALLS[:1])[:3] == ("", "", CALLS[:1])
    assert read("", calls=CALLS)[:3] == ("", "", CALLS)
    *parts, written = read("", THOUGHT, CALLS[:1])  # Llama 3 and Mistral 7B leave out what stands beside a call
    assert parts == ["", THOUGHT if THOUGHT in written else "", CALLS[:1]]
    if traits.has_text_beside_calls:
        assert read(ANSWER, calls=CALLS[:1])[:3] == (ANSWER, "", CALLS[:1])
        assert read(ANSWER, THOUGHT, CALLS[:1])[:3] == (ANSWER, THOUGHT, CALLS[:1])


@pytest.mark.slow
@pytest.mark.nightly(after=len(FAMILIES))
@pytest.mark.parametrize("name", FAMILIES + OTHERS)
def test_answers_thoughts_and_calls_are_read_as_they_were_trained(name):
    assert_round_trip(trl_tokenizer(name))


def template_with(reply):
    """A template that writes the assistant's message `m` in this way."""
    return (
        "{{ tools | tojson if tools else '' }}{% for m in messages %}<|start|>{{ m.role }}\n"
        f"{{% if m.role != 'assistant' %}}{{{{ m.content }}}}{{% else %}}{reply}{{% endif %}}<|end|>{{% endfor %}}"
        "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
    )


def each_call(text):
    return "{% for call in m.tool_calls or [] %}{% set f = call.function %}" + text + "{% endfor %}"


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "reply",
    [
        "{{ m.content }}" + each_call("ACTION {{ f | tojson }}"),
        "{{ m.content }}" + each_call("<call to={{ f.name }}>{{ f.arguments | tojson }}</call>"),
        "{{ m.content }}{% if m.tool_calls %}Action: ```json\n["
        + each_call("{{ {'tool_name': f.name, 'parameters': f.arguments} | tojson }}{{ '' if loop.last else ',' }}")
        + "]```{% endif %}",
        "{% if m.thinking %}<plan>{{ m.thinking }}</plan>{% endif %}<say>{{ m.content }}</say>",
        "{% if m.reasoning %}Notes: {{ m.reasoning }}\n--\n{% endif %}{{ m.content }}",
        "{% if m.reasoning %}Thought: {{ m.reasoning }}\n{% endif %}Answer: {{ m.content }}",
    ],
)
def test_a_template_that_nobody_has_published_is_read_by_its_own_markers(reply):
    tokenizer = letter_tokenizer(template_with(reply))
    tokenizer.add_tokens(["<spam>", "<plan>", "</plan>"], special_tokens=True)
    assert_round_trip(tokenizer)


@pytest.mark.slow
def test_the_template_for_tools_is_the_one_that_is_probed():
    tool_use = template_with("{{ m.content }}" + each_call("ACTION {{ f | tojson }}"))
    tokenizer = letter_tokenizer({"default": CHATML, "tool_use": tool_use.replace("<|end|>", "<|done|>")})
    tokenizer.add_tokens(["<spam>", "<|done|>"], special_tokens=True)
    _, ids = generated(tokenizer, {"content": "", "tool_calls": [{"function": CALLS[1]}]}, TOOLS)
    assert tokenizer.decode(ids) == 'ACTION {"name": "find", "arguments": {"count": 4}}'
    assert_round_trip(tokenizer)
