"""`swarm serve` through the official client, on a real socket."""

import contextlib
import json
import socket
import subprocess
import sys
import threading

import httpx
import openai
import pytest
import torch
import uvicorn

from swarm.cli import serve
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import NetworkError
from swarm.inference.generation import PromptFormat, ids_to_text
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.app import MAX_REQUEST_BYTES, make_app
from tests.unit.export.chat_models import chat_model
from tests.unit.inference.test_generation import Parrot, reads_out

ANSWER, CHAT = "Zo\u00eb says hi.", [{"role": "user", "content": "Hello"}]


def recites(ids):
    """`ANSWER` after the last colon, then the end of the text."""
    return [*ANSWER.encode(), 256][ids[::-1].index(ord(":"))]


@contextlib.contextmanager
def serving(model, *, context_length=100, template="", folder="", **options):
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = "{% for one in messages %}{{ one.role }}={{ one.content }};{% endfor %}:" + template
    tokenizer.name_or_path = str(folder)
    target = OpenedModel("a parrot", model, tokenizer, 300, PromptFormat(8, 256, 257, system_prompt="Be brief"))
    app = make_app(target, name="tiny", context_length=context_length, **options)
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=server.run, args=([listener],))).start()
        try:
            with client_of(f"http://127.0.0.1:{listener.getsockname()[1]}/v1") as client:
                yield client
        finally:
            server.should_exit = True
            thread.join()


def client_of(url):
    return openai.OpenAI(
        base_url=url, api_key="key", max_retries=0, http_client=openai.DefaultHttpxClient(trust_env=False)
    )


@pytest.fixture(scope="module")
def parrot():
    return Parrot(recites)


@pytest.fixture(scope="module")
def client(parrot):
    with serving(parrot) as client:
        yield client


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("options", "text", "reason"),
    [
        ({}, ANSWER, "stop"),
        ({"max_tokens": 4}, "Zo\u00eb", "length"),
        ({"stop": "ys h"}, "Zo\u00eb sa", "stop"),
        ({"stop": ["says no", ".."], "seed": None, "n": 1}, ANSWER, "stop"),
        ({"temperature": 2, "top_p": 0}, ANSWER, "stop"),
        ({"temperature": 1e-300}, ANSWER, "stop"),
    ],
)
def test_whole_and_streamed_answers_are_the_same(client, options, text, reason):
    options = {"model": "any", "temperature": 0, **options}
    whole = client.chat.completions.create(messages=CHAT, **options)
    assert (whole.choices[0].message.content, whole.choices[0].finish_reason) == (text, reason)
    *chunks, last = client.chat.completions.create(
        messages=CHAT, stream=True, stream_options={"include_usage": True}, **options
    )
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text and len(chunks) > 4
    assert chunks[-1].choices[0].finish_reason == reason and last.usage == whole.usage
    assert client.completions.create(prompt=["Say:"], **options).choices[0].text == text
    assert "".join(one.choices[0].text for one in client.completions.create(prompt=":", stream=True, **options)) == text


def test_the_system_prompt_is_a_default_and_the_context_may_exceed_that_of_the_training(client, parrot):
    own = [{"role": "system", "content": [{"type": "text", "text": "Rhyme"}]}]
    for before, prompt in (([], "system=Be brief;user=Hello;:"), (own, "system=Rhyme;user=Hello;:")):
        usage = client.chat.completions.create(model="tiny", messages=before + CHAT, max_tokens=1).usage
        assert ids_to_text(byte_tokenizer(), parrot.shown[-1][0]) == prompt and usage.prompt_tokens == len(prompt)
    assert [model.id for model in client.models.list()] == [client.models.retrieve("tiny").id] == ["tiny"]


def test_seeds_and_penalties_change_the_sampling(tmp_path):
    class Undecided(Parrot):
        def next_logits(self, ids, *, prefix=0):
            return torch.full((300,), -50.0).index_put((torch.tensor([97, 98]),), torch.tensor([1.1, 1.0]))

    with serving(Undecided(None)) as client:

        def text(**options):
            return client.completions.create(model="tiny", prompt="", max_tokens=40, extra_body=options).choices[0].text

        assert text(seed=1) == text(seed=1) != text(seed=2)
        assert text(temperature=0, frequency_penalty=1) == "ab" * 20
        assert text(temperature=0, presence_penalty=1) == "ab" + "a" * 38
        assert text(temperature=0, repeat_penalty=2) == "ab" + "a" * 38
        assert text(top_k=1) == text(min_p=0.95) == "a" * 40
    (tmp_path / "generation_config.json").write_text('{"do_sample": true, "top_k": 1}')
    with serving(Undecided(None), folder=tmp_path) as client:
        assert text() == "a" * 40 != text(top_k=-1, seed=1)


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        (b"{", 400, "Invalid JSON"),
        (b"[]", 400, "the request body"),
        (b"\xff", 400, "Invalid JSON"),
        (b'{"x": ' + b"[" * 5000, 400, "Invalid JSON"),
        ({"messages": []}, 400, "messages: List should have at least 1"),
        ({"messages": [{"role": "user", "content": "\ud800"}]}, 400, "Invalid JSON"),
        ({"messages": [{"role": "king", "content": ""}]}, 400, "messages.0.role"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, 400, "only text parts"),
        ({"messages": [{"role": "user", "content": "a" * 200}]}, 400, "maximum context length is 100"),
        ({"temperature": float("nan")}, 400, "temperature"),
        ({"max_tokens": 0}, 400, "max_tokens"),
        ({"stop": ""}, 400, "stop.0"),
        ({"n": 2}, 400, "n is not supported"),
        ({"tools": [{}]}, 400, "must be a function"),
        ({"tool_choice": "required"}, 400, "tool_choice"),
        ({"guided_choice": ["a"]}, 400, "guided_choice is not supported"),
        ({"messages": [{"role": "user"}]}, 400, "needs content"),
        ({"messages": [{"role": "user", "content": "a" * 9000}]}, 400, "characters, and the maximum context"),
        ({"chat_template_kwargs": {"chat_template": "a"}}, 400, "no option 'chat_template'"),
        ({"reasoning_effort": "high"}, 400, "cannot be set for this model"),
        (b" " * (MAX_REQUEST_BYTES + 1), 413, "larger than 4"),
        ([b" " * MAX_REQUEST_BYTES, b" "], 413, "larger than 4"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_bad_request_gets_a_clear_error(client, body, status, message):
    content = json.dumps({"messages": CHAT} | body) if isinstance(body, dict) else body
    response = httpx.post(f"{client.base_url}chat/completions", content=content, trust_env=False, verify=False)
    assert response.status_code == status and message in response.json()["error"]["message"]


def test_other_routes_host_names_and_keys_are_refused(client):
    with pytest.raises(openai.NotFoundError, match="the routes are"):
        client.embeddings.create(model="tiny", input="a")
    with pytest.raises(openai.PermissionDeniedError):
        client.models.list(extra_headers={"Host": "example.org"})
    with serving(Parrot(recites), api_key="secret") as locked:
        assert locked.with_options(api_key="secret").models.list(extra_headers={"Host": "example.org"}).data
        with pytest.raises(openai.AuthenticationError):
            locked.completions.create(model="tiny", prompt=":")


def test_disconnect_or_failure_does_not_block_the_next_request():
    def says(ids):
        if ids[0] == ord("!"):
            raise NetworkError("no peer answers")
        return ord("a")

    with serving(Parrot(says), context_length=10**9) as client:
        options = {"model": "tiny", "temperature": 0}
        with client.completions.create(prompt="endless", stream=True, **options) as stream:
            next(stream)
        with pytest.raises(openai.APITimeoutError):
            client.completions.create(prompt="endless", timeout=0.1, **options)
        with pytest.raises(openai.InternalServerError, match="no peer answers"):
            client.completions.create(prompt="!", **options)
        with pytest.raises(openai.APIError, match="no peer answers"):
            list(client.completions.create(prompt="!", stream=True, **options))
        assert client.completions.create(prompt="b", max_tokens=2, **options).choices[0].text == "aa"


def test_a_port_in_use_is_explained(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert serve.main(["--port", str(taken.getsockname()[1])]) == 2
    assert "choose another --port" in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.usefixtures("warm_python")
def test_the_command_gives_the_answer_of_transformers_and_ends_on_a_signal(tmp_path):
    from transformers import AutoTokenizer

    model, tokenizer = chat_model(tmp_path), AutoTokenizer.from_pretrained(tmp_path)
    inputs = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_tensors="pt")
    ids = model.generate(**inputs, max_new_tokens=8, suppress_tokens=[260, 261, 262, 263], eos_token_id=[0, 3])
    expected = tokenizer.decode(ids[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True).lstrip()
    command = [sys.executable, "-m", "swarm", "serve", tmp_path, "--port", "0", "--device", "cpu"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            url = process.stdout.readline().strip()
            assert url.startswith("http://127.0.0.1:")
            reply = client_of(url).chat.completions.create(model="any", messages=CHAT, temperature=0, max_tokens=8)
        finally:
            process.terminate()
        assert "Traceback" not in process.communicate(timeout=60)[1]
    assert expected and reply.choices[0].message.content == expected


TOOLS = [{"type": "function", "function": {"name": "find"}}]
CALL = '<tool_call>\n{"name": "find", "arguments": {"what": "key"}}\n</tool_call>'


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("written", "options", "expected"),
    [
        ("<think>\n\n</think>\n\nYes", {}, ("", "Yes", 0)),
        ("<think>\nHm.\n</think>\n\nYes. No", {"stop": "."}, ("Hm.", "Yes", 0)),
        ("<think>\nHm", {}, ("Hm", "", 0)),
        ("Use <think> or <", {}, ("", "Use <think> or <", 0)),
        (f"Wait.\n{CALL}\n{CALL}", {"tools": TOOLS}, ("", "Wait.", 2)),
        (f"{CALL}\n{CALL}", {"tools": TOOLS, "parallel_tool_calls": False}, ("", "", 1)),
        (CALL[:30], {"tools": TOOLS}, ("", CALL[:30], 0)),
        (CALL, {"tools": TOOLS, "tool_choice": "none"}, ("", CALL, 0)),
    ],
)
def test_thoughts_and_tool_calls_have_their_own_fields(written, options, expected):
    with serving(model := reads_out(written), context_length=999) as client:
        options = {"model": "any", "messages": CHAT, "temperature": 0, **options}
        [whole] = client.chat.completions.create(**options).choices
        model.shown.clear()
        streamed = [chunk.choices[0].delta for chunk in client.chat.completions.create(stream=True, **options)]
    for parts in ([whole.message], streamed):
        texts = ["".join(getattr(part, key, "") or "" for part in parts) for key in ("reasoning_content", "content")]
        calls = [call.function for part in parts for call in part.tool_calls or ()]
        assert (*texts, len(calls)) == expected and whole.finish_reason == ("tool_calls" if calls else "stop")
        assert all((call.name, call.arguments) == ("find", '{"what": "key"}') for call in calls)


def test_tool_results_and_template_options_reach_the_prompt():
    model, template = Parrot(lambda ids: 256), "{% if enable_thinking is false %}!{% endif %}"
    with serving(model, context_length=999, template=template) as client:

        def prompt(*more, **options):
            client.chat.completions.create(model="any", messages=[*CHAT, *more], temperature=0, extra_body=options)
            return bytes(model.shown[-1][0]).decode()

        assert (
            prompt(reasoning_effort="none") == prompt(chat_template_kwargs={"enable_thinking": False}) == prompt() + "!"
        )
        assert prompt({"role": "assistant", "content": "I say"}, continue_final_message=True).endswith("=I say")
        assert prompt(tools=TOOLS, tool_choice="none") == prompt() and json.dumps(TOOLS[0]) in prompt(tools=TOOLS)
        call = {"id": "a", "function": {"name": "find", "arguments": '{"what":"key"}'}}
        turns = {"role": "assistant", "content": None, "tool_calls": [call]}, {"role": "tool", "content": "shelf"}
        assert prompt(*turns).endswith(f"assistant={CALL};tool=shelf;:")


def test_browsers_are_allowed_by_origin():
    with serving(Parrot(recites), api_key="secret", origins=["http://localhost:3000"]) as client:
        for origin, status in (("http://localhost:3000", 200), ("http://localhost:4000", 400)):
            headers = {"Origin": origin, "Access-Control-Request-Method": "POST"}
            response = httpx.options(f"{client.base_url}completions", headers=headers, trust_env=False, verify=False)
            assert response.status_code == status
