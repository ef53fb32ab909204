"""JSON schemas and forced tool calls in `swarm serve`, with a model that would otherwise write noise."""

import enum
import json

import openai
import pydantic
import pytest
import torch

from swarm.inference.serving.schemas import ChatRequest, RequestError, parse_request
from tests.unit.inference.test_generation import Parrot
from tests.unit.inference.test_serve import CHAT, serving


class Day(enum.Enum):
    MONDAY = "Montag <think>"
    SUNDAY = "星期日"


class Entry(pydantic.BaseModel):
    days: list[Day] = pydantic.Field(min_length=2, max_length=3)
    hour: int = pydantic.Field(ge=0, le=23)


class Noise(Parrot):
    favorite = 256  # the end of the text

    def next_logits(self, ids, *, prefix=0):
        return torch.zeros(300).index_fill(0, torch.tensor(self.favorite), 50.0)


TOOLS = [openai.pydantic_function_tool(Entry), {"type": "function", "function": {"name": "ping"}}]
ASK = {"model": "tiny", "messages": CHAT}


def named(name):
    return {"type": "function", "function": {"name": name}}


def schema(**definition):
    return {"type": "json_schema", "json_schema": {"name": "answer", "strict": True, "schema": definition}}


@pytest.fixture(scope="module")
def client():
    with serving(Noise(None), context_length=3000) as client:
        yield client


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("seed", range(3))
def test_whole_and_streamed_answers_follow_the_schema(client, seed):
    [choice] = client.chat.completions.parse(**ASK, response_format=Entry, seed=seed).choices
    assert isinstance(choice.message.parsed, Entry) and choice.finish_reason == "stop"
    with client.chat.completions.stream(**ASK, response_format=Entry, seed=seed) as stream:
        assert stream.get_final_completion().choices[0].message.content == choice.message.content


@pytest.mark.parametrize("value", ["café", "שלום", "🙂"])
def test_escaped_letters_are_kept(client, monkeypatch, value):
    wanted = iter(json.dumps({"what": value}).encode())
    monkeypatch.setattr(Noise, "favorite", property(lambda self: next(wanted, 256)))
    [choice] = client.chat.completions.create(**ASK, response_format={"type": "json_object"}).choices
    assert json.loads(choice.message.content) == {"what": value}


def test_json_mode_gives_an_object(client, monkeypatch):
    monkeypatch.setattr(Noise, "favorite", ord("}"))
    [choice] = client.chat.completions.create(**ASK, response_format={"type": "json_object"}).choices
    assert choice.message.content == "{}"


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("tool_choice, expected", [("required", {"Entry", "ping"}), (named("Entry"), {"Entry"})])
def test_a_forced_call_has_an_allowed_name_and_valid_arguments(client, tool_choice, expected):
    calls = {}
    for seed in range(6):
        [choice] = client.chat.completions.create(**ASK, tools=TOOLS, tool_choice=tool_choice, seed=seed).choices
        [call] = choice.message.tool_calls
        assert choice.finish_reason == "tool_calls" and not choice.message.content
        calls[call.function.name] = json.loads(call.function.arguments)
    assert calls.keys() == expected and Entry(**calls["Entry"]) and not calls.get("ping")


@pytest.mark.parametrize("first, is_call", [("<", True), ("{", False)])
def test_with_tools_and_a_schema_the_model_chooses(client, monkeypatch, first, is_call):
    monkeypatch.setattr(Noise, "favorite", ord(first))
    message = client.chat.completions.parse(**ASK, tools=TOOLS[:1], response_format=Entry).choices[0].message
    assert bool(message.tool_calls) == (message.parsed is None) == is_call


def allowed(mode, *names):
    return {"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": [*map(named, names)]}}


def test_only_allowed_tools_are_offered_and_called(client):
    [choice] = client.chat.completions.create(**ASK, tools=TOOLS, tool_choice=allowed("required", "ping")).choices
    assert [call.function.name for call in choice.message.tool_calls] == ["ping"]
    body = {**ASK, "tools": TOOLS, "tool_choice": allowed("auto", "Entry"), "reasoning_effort": "max"}
    request = parse_request(ChatRequest, json.dumps(body).encode())
    assert [one["name"] for one in request.callable_functions] == ["Entry"] and not request.forces_call
    with pytest.raises(RequestError, match="not among the tools"):
        parse_request(ChatRequest, json.dumps(body | {"tool_choice": allowed("auto", "absent")}).encode())


def test_a_truncated_call_is_not_a_call(client):
    [choice] = client.chat.completions.create(**ASK, tools=TOOLS, tool_choice=named("Entry"), max_tokens=50).choices
    assert choice.finish_reason == "length" and not choice.message.tool_calls


def test_a_thought_that_the_template_opens_is_closed():
    model = Parrot(lambda ids: 256)
    with serving(model, template="<think>") as client:
        [choice] = client.chat.completions.create(**ASK, response_format=schema(const=7)).choices
    assert choice.message.content == "7" and bytes(model.shown[0][0]).endswith(b"<think>\n</think>\n\n")


@pytest.mark.parametrize(
    "options, words",
    [
        ({"tools": TOOLS, "tool_choice": named("absent")}, "not among the tools"),
        ({"tools": [{"function": {"name": "a", "parameters": 3}}], "tool_choice": "required"}, "must be a JSON schema"),
        ({"response_format": {"type": "json_schema"}}, "needs json_schema"),
        ({"response_format": schema(type="array", uniqueItems=True)}, "uniqueItems"),
        ({"response_format": schema(type="integer", minimum=2, maximum=1), "stream": True}, "cannot be enforced"),
        ({"response_format": schema(**{"$ref": "#/absent"})}, "cannot be enforced"),
        ({"response_format": schema(), "continue_final_message": True}, "continue_final_message"),
        ({"response_format": schema(), "reasoning_effort": "high"}, "without thinking"),
    ],
)
def test_impossible_requests_are_refused(client, options, words):
    with pytest.raises(openai.BadRequestError, match=words):
        client.chat.completions.create(**ASK, extra_body=options)
