"""The HTTP client through which all libraries reach the Hugging Face hub.

It gives each request a timeout, and accepts SOCKS proxies. The libraries ask the hub about a model even if it is in the
cache, and retry each question. After the first such question fails, this client refuses the others in the way that
HF_HUB_OFFLINE does, so the libraries read the cache. Requests for data sets and for missing weights are always sent.
"""

import contextlib
import functools
import logging
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import httpx2
import socksio
from huggingface_hub import constants, set_client_factory, try_to_load_from_cache
from huggingface_hub.errors import OfflineModeIsEnabled
from huggingface_hub.utils import _http

from swarm.errors import one_line
from swarm.host.program import print_stderr

HUB_TIMEOUT_S = 60.0
CACHED_TIMEOUT_S = 4.0
"""The timeout for a question about a model that is in the cache"""
MAX_TIMEOUT_S = 86_400.0
"""A variable such as HF_HUB_ETAG_TIMEOUT may ask for more, but httpx2 fails with an OverflowError beyond 24 days"""
ASK_AGAIN_S = 600.0
_FILE_PATH = re.compile(r"/(?!api/|datasets/)((?:[^/]+/)?[^/]+)/resolve/([^/]+)/(.+)")
_API_PATH = re.compile(r"/api/models/((?:[^/]+/)??[^/]+)(?:/(?:revision|tree)/([^/]+).*)?")
_DATA_PATH = re.compile(r"/(api/)?datasets/")
_VOCABULARIES = ("tokenizer.json", "tokenizer.model", "vocab.json")
_WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")


class AnsweredFromCache(OfflineModeIsEnabled):
    """Makes the libraries use the cache. Its cause is the hub's failure, if there was one."""


@dataclass
class HubState:
    has_answered: bool = False
    failure: Exception | None = None
    silent_until: float = 0.0
    uses_login_for_data: bool = True
    refreshes_only: str | None = None
    """Within `prefer_cache`, the one model about which the hub is still asked"""
    cached_commits: dict[str, set[str]] = field(default_factory=dict)
    """The commits that were cached before the first request for each model. A model that is being downloaded is not
    complete"""


def hub_state() -> HubState:
    return _state_of(constants.ENDPOINT, str(constants.HF_HUB_CACHE))


@functools.cache
def _state_of(endpoint: str, cache: str) -> HubState:
    return HubState()


def install_hub_client() -> None:
    """Make the libraries use this client, unless the program has configured another one."""
    if _http._GLOBAL_CLIENT_FACTORY is _http.default_client_factory:
        set_client_factory(_make_client)
        logging.getLogger("huggingface_hub.hf_api").addFilter(lambda line: "Using cached commit" not in str(line.msg))


def use_login_for_data(is_allowed: bool) -> None:
    """Whether this process sends the user's token with requests for data sets. Those for models always have it."""
    install_hub_client()
    hub_state().uses_login_for_data = is_allowed


@contextlib.contextmanager
def prefer_cache(*, except_for: str = "") -> Iterator[None]:
    """Ask the hub nothing that the cache can answer. For stored runs, which have no use for newer files."""
    install_hub_client()
    state = hub_state()
    before = state.refreshes_only
    state.refreshes_only = except_for
    try:
        yield
    finally:
        state.refreshes_only = before


@dataclass(frozen=True)
class _Question:
    """A request about a model, or about its file `name`."""

    model: str
    revision: str | None
    name: str = ""

    def lookup(self, name: str) -> Any:
        """A path, None if the cache does not know the file, or another object if it is known not to exist."""
        return try_to_load_from_cache(self.model, name, revision=self.revision)

    @property
    def folder(self) -> Path:
        return Path(constants.HF_HUB_CACHE, f"models--{self.model.replace('/', '--')}")

    @property
    def missing_marker(self) -> Path:
        """Records a file that a stored run does not ask for. The library remembers neither a failed request, nor the
        404 of a mirror that lacks the hub's headers."""
        config = self.lookup("config.json")
        commit = Path(config).parent.name if isinstance(config, str) else self.revision
        return self.folder / ".swarm_missing" / quote(f"{commit}/{self.name}", safe="")

    def is_optional(self, state: HubState) -> bool:
        """Whether the model can be loaded without the answer."""
        found = {file.parent.name for name in _VOCABULARIES for file in self.folder.glob(f"snapshots/*/{name}")}
        commits = state.cached_commits.setdefault(self.model, found)
        if not commits or self.revision is None:
            return bool(commits)
        if not any(
            isinstance(one, str) and Path(one).parent.name in commits for one in map(self.lookup, _VOCABULARIES)
        ):
            return False
        if self.name in _WEIGHTS and any(isinstance(self.lookup(name), str) for name in _WEIGHTS):
            return True
        return not re.search(r"\.(safetensors|bin)", self.name) or self.lookup(self.name) is not None


def _question_of(request: httpx2.Request) -> _Question | None:
    path = str(request.url).partition("?")[0].removeprefix(constants.ENDPOINT)
    if request.method == "GET" and (match := _API_PATH.fullmatch(path)):
        return _Question(match[1], match[2] and unquote(match[2]))
    if (request.method == "HEAD" or "Range" in request.headers) and (match := _FILE_PATH.fullmatch(path)):
        return _Question(match[1], unquote(match[2]), unquote(match[3]))
    return None


def _remember_missing(question: _Question | None) -> None:
    if question is not None and question.name:
        with contextlib.suppress(OSError):  # the cache may be read-only, or lack this model
            question.missing_marker.parent.mkdir(exist_ok=True)
            question.missing_marker.touch()


class _HubClient(httpx2.Client):
    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        state = hub_state()
        if not state.uses_login_for_data and _DATA_PATH.match(str(request.url).removeprefix(constants.ENDPOINT)):
            request.headers.pop("Authorization", None)
        question = None if constants.is_offline_mode() else _question_of(request)
        if question is None or not question.is_optional(state):
            return self._send(request, state, options)
        cached = question.lookup(question.name) if question.name else ""
        if cached and isinstance(cached, str) and request.method == "GET":  # another process has just completed it
            return self._send(request, state, options)
        is_known = cached is not None or question.missing_marker.exists()
        is_answered = is_known and state.refreshes_only not in (None, question.model)
        if not is_answered and time.monotonic() >= state.silent_until:
            request.extensions["timeout"] = httpx2.Timeout(CACHED_TIMEOUT_S).as_dict()
            try:
                response = self._send(request, state, options)
                if response.status_code == 429 or response.is_server_error:
                    response.close()
                    response.raise_for_status()
                return response
            except httpx2.HTTPError as error:
                if state.failure is None:
                    print_stderr(f"the hub is not available; using the cached copy of {question.model}")
                state.failure = error
                state.silent_until = time.monotonic() + ASK_AGAIN_S
        if not isinstance(cached, str | None):
            return httpx2.Response(404, headers={"X-Error-Code": "EntryNotFound"}, request=request)
        if cached is None and state.refreshes_only is None and question.name != "config.json":
            _remember_missing(question)  # the run does without this file, so its export must not wait for it
        raise AnsweredFromCache(f"the hub was not asked for {request.url}") from state.failure

    def _send(self, request: httpx2.Request, state: HubState, options: dict[str, Any]) -> httpx2.Response:
        default_s = HUB_TIMEOUT_S if request.method in ("GET", "HEAD") else None  # a user's program may also upload
        request.extensions["timeout"] = {
            step: min(seconds, MAX_TIMEOUT_S) if seconds else default_s
            for step, seconds in request.extensions.get("timeout", {}).items()
        }
        try:
            response = super().send(request, **options)
        except (httpx2.ProxyError, socksio.SOCKSError) as error:  # the libraries handle neither
            raise httpx2.ConnectError(f"the proxy failed: {one_line(error)}", request=request) from error
        if response.status_code < 400:
            state.has_answered = True
            state.silent_until = 0.0
        elif response.status_code == 404 and "X-Error-Code" not in response.headers:
            _remember_missing(_question_of(request))
        return response


class _UnusableProxy(httpx2.BaseTransport):
    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        raise httpx2.ProxyError("ALL_PROXY, HTTP_PROXY and HTTPS_PROXY must be http or socks5 URLs, and NO_PROXY hosts")


class UnusableCertificates(httpx2.ConnectError):
    """The certificates that the environment names cannot be read."""


class _WithoutCertificates(httpx2.BaseTransport):
    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        raise UnusableCertificates(
            f"SSL_CERT_FILE is {os.environ.get('SSL_CERT_FILE')}, and no certificates can be read there"
        )


def _make_client() -> httpx2.Client:
    for name, value in list(os.environ.items()):
        if name.lower().endswith("_proxy") and value.startswith("socks://"):  # as GNOME writes it
            os.environ[name] = value.replace("socks", "socks5", 1)
    hooks: Any = {"request": [_http.hf_request_event_hook]}
    make = functools.partial(_HubClient, event_hooks=hooks, follow_redirects=True, timeout=None)
    try:
        return make()
    except ValueError, httpx2.InvalidURL:
        return make(transport=_UnusableProxy())
    except OSError:
        return make(transport=_WithoutCertificates())
