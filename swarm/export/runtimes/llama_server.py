"""Runs llama.cpp's `llama-server` on loopback with a GGUF file, to ask it for answers."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from swarm.errors import ConfigError, SwarmError, one_line
from swarm.export.runtimes.comparison import ProbePrompt

SERVER_PROGRAM = "llama-server"
SERVER_TIMEOUT_S = 600.0


class LlamaServer:
    def __init__(self, url: str) -> None:
        self.url = url

    def ask(self, prompt: ProbePrompt, max_tokens: int) -> str:
        """The greedy answer, or the error with which the server refuses this prompt. It does so if the model writes
        bytes that are not UTF-8. Raises SwarmError if it has stopped."""
        greedy = {"temperature": 0, "max_tokens": max_tokens}
        try:
            if isinstance(prompt, str):
                return str(self.request("/v1/completions", {"prompt": prompt, **greedy})["choices"][0]["text"])
            [choice] = self.request("/v1/chat/completions", {"messages": prompt, **greedy})["choices"]
        except SwarmError as error:
            if not self.is_ready():
                raise
            return f"(no answer: {error.why})"
        return str(choice["message"]["content"] or "")

    def is_ready(self) -> bool:
        try:
            return bool(self.request("/health")["status"] == "ok")
        except SwarmError:
            return False

    def request(self, route: str, body: dict[str, Any] | None = None) -> Any:
        """Send a request to the server, and return its JSON answer. Raises SwarmError."""
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + route, content, {"Content-Type": "application/json"})
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(request, timeout=SERVER_TIMEOUT_S) as response:
                return json.load(response)
        except OSError as error:
            why = error.read(300).decode(errors="replace") if isinstance(error, HTTPError) else one_line(error)
            raise SwarmError("llama.cpp does not answer", why=why, do="update llama.cpp") from None


def find_llama_program(program: str = SERVER_PROGRAM) -> str:
    """The path of one of llama.cpp's programs. Raises ConfigError."""
    if found := shutil.which(program):
        return found
    raise ConfigError(
        "llama.cpp is not installed",
        why=f"there is no program {program} on the PATH",
        do="brew install llama.cpp, or conda install -c conda-forge llama.cpp",
    )


@contextlib.contextmanager
def running_llama_server(file: Path, program: str = SERVER_PROGRAM) -> Iterator[LlamaServer]:
    """Run llama.cpp's server on a GGUF file within the block. Raises SwarmError if the server is missing, cannot load
    the file, or fails to answer."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = LlamaServer(f"http://127.0.0.1:{port}")
    deadline = time.monotonic() + SERVER_TIMEOUT_S
    command = [
        find_llama_program(program),
        "-m",
        str(file),
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--jinja",
        "-c",
        "4096",
        "--parallel",
        "1",
        "--reasoning-format",
        "none",
    ]
    environment = {name: value for name, value in os.environ.items() if name != "LLAMA_API_KEY"}
    with (
        tempfile.TemporaryFile() as log,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment) as process,
    ):
        try:
            while not server.is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    lines = log.read().decode(errors="replace").splitlines() or ["it wrote nothing"]
                    why = next((line for line in lines if "error" in line), lines[-1])
                    raise SwarmError("llama.cpp cannot load the model", why=why[:500], do="update llama.cpp")
                time.sleep(0.1)
            yield server
        finally:
            process.kill()
