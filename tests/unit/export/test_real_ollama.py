"""The Go template in a real Ollama, which the test starts on loopback if it is installed."""

import os
import shutil
import socket
import subprocess
import time

import httpx
import pytest
from tokenizers.models import BPE

from swarm.cli import export
from swarm.data.text.chat_template import ChatTemplate
from swarm.export.runtimes.ollama_template import go_template
from tests.unit.data.chat_support import letter_tokenizer
from tests.unit.export.chat_models import chat_home, family_tokenizer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("ollama"), reason="needs Ollama")]
SCHEMA = {
    "type": "object",
    "properties": {"what": {"type": "string", "description": 'a:"b,\u00eb"'}},
    "required": ["what"],
}
TOOLS = [{"type": "function", "function": {"name": name, "description": "a", "parameters": SCHEMA}} for name in "ab"]
SYSTEM, USER, ANSWER, RESULT = (
    {"role": one, "content": one.upper()} for one in ("system", "user", "assistant", "tool")
)
CALLS = {**ANSWER, "tool_calls": [{"type": "function", "function": {"name": "a", "arguments": {"what": [1, 2]}}}] * 2}


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ollama")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    host = f"127.0.0.1:{address[1]}"
    settings = {"HOME": str(folder), "OLLAMA_MODELS": str(folder), "OLLAMA_HOST": host, "OLLAMA_NO_CLOUD": "1"}
    tokenizer = letter_tokenizer()  # Ollama needs at least one merge
    tokenizer.backend_tokenizer.model = BPE(tokenizer.get_vocab() | {"ab": len(tokenizer)}, [("a", "b")])
    with subprocess.Popen(["ollama", "serve"], env=os.environ | settings) as process:
        try:
            home = chat_home(folder, tokenizer=tokenizer, max_position_embeddings=4096)
            while process.poll() is None and not is_listening(address):
                time.sleep(0.1)
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("OLLAMA_HOST", host)
                assert export.main(["--ollama", "tiny", "--quantize", "8", "--compare", "0", "--home", str(home)]) == 0
            with httpx.Client(base_url=f"http://{host}/api", trust_env=False, timeout=120) as client:
                yield lambda route, body: client.post(route, json={"stream": False, **body}).json()
        finally:
            process.terminate()


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


@pytest.mark.parametrize("family", ["qwen2", "qwen2_5", "qwen3", "llama3"])
def test_ollama_renders_the_prompts_of_the_training(ollama, family):
    tokenizer = family_tokenizer(family)
    created = ollama("create", {"model": family, "from": "tiny", "template": go_template(tokenizer)[0]})
    assert created == {"status": "success"}
    assert ("thinking" in ollama("show", {"model": family})["capabilities"]) == (family == "qwen3")

    def render(messages, **more):
        reply = ollama("chat", {"model": family, "messages": messages, "_debug_render_only": True, **more})
        return reply.get("error") or reply["_debug_info"]["rendered_template"]

    trained = ChatTemplate(tokenizer).question_text
    for chat in ([USER], [ANSWER, USER], [USER, CALLS, RESULT], [USER, CALLS, RESULT, RESULT, ANSWER, USER]):
        for tools in (None, TOOLS):
            assert render(chat, tools=tools) == trained(chat, tools)
            assert render([SYSTEM, *chat], tools=tools) == trained([SYSTEM, *chat], tools)
    assert render([USER, ANSWER]) == trained([USER]) + "ASSISTANT"
    assert render([USER], think=False) == trained([USER], enable_thinking=False)
