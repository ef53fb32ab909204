"""Creates a model in the user's Ollama, through its Python library. `OLLAMA_HOST` says where that listens.

Ollama gets a GGUF file, because its own import of safetensors knows few families and splits text differently for some.
"""

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import httpx
import ollama

from swarm.errors import ConfigError, SwarmError, one_line
lazy from swarm.data.templates.thought_tags import think_block
lazy from swarm.export.runtimes.comparison import ProbePrompt

_PART = r"\w[\w.-]{0,79}"
_NAME = re.compile(rf"(?:{_PART}/){{0,2}}{_PART}(?::{_PART})?", re.ASCII)
_TIMEOUT = httpx.Timeout(1800, connect=10)
_MODELS_FOLDERS = ("/usr/share/ollama", "~/.ollama/models")
"""The folders of the Linux service, and of the app"""


class OllamaModel:
    """A model in the running Ollama. All methods raise SwarmError.

    Checks the name and that Ollama is running, so call it before a long export."""

    def __init__(self, name: str) -> None:
        if not _NAME.fullmatch(name) or re.search(r"[:-]cloud$", name, re.IGNORECASE):
            raise ConfigError(
                f"{name!r} is not a name for a local Ollama model",
                do="use a name such as my-model or my-model:v2",
                why="it has up to 80 letters, digits and . _ -, an optional :TAG, and does not end in cloud",
            )
        self.name = name
        with _explained("list its models"):
            # without proxies from the environment, which would be sent the weights
            self._client = ollama.Client(timeout=_TIMEOUT, trust_env=False)
            names = {str(model.model).lower() for model in self._client.list().models}
        self.exists = bool({name.lower(), f"{name.lower()}:latest"} & names)

    def models_folder(self) -> Path | None:
        """Where Ollama stores models; None if it runs on another machine or in an unknown folder."""
        folders = map(os.path.expanduser, (os.environ.get("OLLAMA_MODELS", ""), *_MODELS_FOLDERS))
        is_local = self._client._client.base_url.host in ("127.0.0.1", "localhost", "0.0.0.0", "::1")
        return next((Path(folder) for folder in folders if is_local and os.path.isdir(folder)), None)

    def runs_jinja(self) -> bool:
        """Whether this version can use the chat template in a GGUF file."""
        with _explained("tell its version"):
            version = self._client._client.get("/api/version").json().get("version", "")
        return [int(number) for number in re.findall(r"\d+", version)] >= [0, 30]

    def keep_previous(self) -> str:
        """Give the existing model a second name, and return that."""
        with _explained(f"copy {self.name}"):
            self._client.copy(self.name, previous := f"{self.name}-previous")
        return previous

    def create(self, file: Path, *, template: str | None, system: str, stops: Sequence[str], greedy: bool) -> None:
        """Create or replace the model. Ollama keeps its own copy of the GGUF `file`."""
        # Ollama's default penalty of 1.1 changes answers that repeat a token of the prompt
        parameters = {"stop": list(stops), "repeat_penalty": 1.0, **({"temperature": 0} if greedy else {})}
        with _explained(f"create {self.name}"):
            files = {"model.gguf": self._client.create_blob(file)}
            self._client.create(self.name, files=files, template=template, system=system or None, parameters=parameters)

    def ask(self, prompt: ProbePrompt, max_tokens: int) -> str:
        """The greedy answer, with the model's stored template and parameters."""
        options = {"temperature": 0, "num_predict": max_tokens}
        with _explained(f"run {self.name}"):
            if isinstance(prompt, str):
                return self._client.generate(self.name, prompt, raw=True, options=options).response or ""
            message = self._client.chat(self.name, prompt, options=options).message
        return (think_block(message.thinking) if message.thinking else "") + (message.content or "")

    def unload(self) -> None:
        """Free the memory that Ollama would keep for some minutes."""
        with _explained(f"unload {self.name}"):
            self._client.generate(self.name, keep_alive=0)


@contextlib.contextmanager
def _explained(action: str) -> Iterator[None]:
    try:
        yield
    except ConnectionError, httpx.ConnectTimeout:
        why = f"nothing answers at {os.environ.get('OLLAMA_HOST') or '127.0.0.1:11434'} (OLLAMA_HOST)"
        if shutil.which("ollama"):
            raise ConfigError("Ollama is not running", why=why, do="start its app, or run: ollama serve") from None
        if shutil.which("ollama.exe"):
            raise ConfigError(
                "Ollama for Windows cannot be reached from WSL2",
                why=f"{why}, and by default WSL2 has a network of its own",
                do="start Ollama, set networkingMode=mirrored in .wslconfig, and run wsl --shutdown. Or install Ollama"
                " inside WSL2",
            ) from None
        raise ConfigError(
            "Ollama is not installed",
            why=f"there is no program ollama, and {why}",
            do="install it from https://ollama.com/download, and start it",
        ) from None
    except (ollama.ResponseError, httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        raise SwarmError(
            f"Ollama cannot {action}", why=one_line(error), do="check OLLAMA_HOST and Ollama's log, or update it"
        ) from None
