"""The routes of `swarm serve`, as a Starlette application.

The model has one KV cache, so one thread answers the requests in turn. It stops when the client disconnects, and a slow
reader does not hold it up.
"""

import asyncio
import contextlib
import ipaddress
import json
import secrets
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, JSONResponse, Response, StreamingResponse
from starlette.routing import Route

from swarm.errors import SwarmError
from swarm.host.program import default_home
from swarm.inference.model_placement import explained_memory_errors
from swarm.inference.opened_model import OpenedModel
from swarm.inference.serving.completion import Delta, ServedAnswer, default_sampling
from swarm.inference.serving.prompts import PromptEncoder
from swarm.inference.serving.result_page import ResultPage
from swarm.inference.serving.schemas import ChatRequest, CompletionRequest, RequestError, parse_request
from swarm.ui.page import PAGE_FILE, PAGE_HEADERS
from swarm.ui.public_status import public_status
from swarm.units import format_bytes

MAX_REQUEST_BYTES = 4_000_000
"""About a million tokens"""
DISCONNECT_CHECK_S = 0.5


def make_app(
    target: OpenedModel,
    *,
    name: str,
    context_length: int,
    api_key: str | None = None,
    is_local: bool = True,
    origins: Sequence[str] = (),
    page: ResultPage | None = None,
    page_key: str = "",
) -> Starlette:
    """Build the web application of `swarm serve`. `name`: the model's id in responses. `is_local`: the server listens
    on loopback. Without an `api_key` it then refuses other host names, by which a web page could reach it through DNS
    rebinding. `origins`: the web pages that may use the server. `page_key`: the secret in the link of the page, without
    which it has only numbers."""
    api = _Api(target, name, context_length, api_key, is_local, page or ResultPage(target, default_home()), page_key)
    return Starlette(
        routes=[
            Route("/", _page),
            Route("/status.json", api.status),
            Route("/original/chat/completions", partial(api.complete, is_chat=True, original=True), methods=["POST"]),
            Route("/original/completions", partial(api.complete, is_chat=False, original=True), methods=["POST"]),
            Route("/v1/models", api.models),
            Route("/v1/models/{name:path}", api.models),
            Route("/v1/chat/completions", partial(api.complete, is_chat=True), methods=["POST"]),
            Route("/v1/completions", partial(api.complete, is_chat=False), methods=["POST"]),
            Route("/page/{key}", _page),
            Route("/page/{key}/status.json", api.status),
        ],
        middleware=[Middleware(CORSMiddleware, allow_origins=origins, allow_methods=["*"], allow_headers=["*"])],
        exception_handlers=dict.fromkeys((RequestError, HTTPException, ClientDisconnect, Exception), _error_response),
    )


def _page(request: Request) -> Response:
    return HTMLResponse(PAGE_FILE.read_bytes(), headers=PAGE_HEADERS)


def is_loopback_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _Api:
    def __init__(
        self,
        target: OpenedModel,
        name: str,
        context_length: int,
        api_key: str | None,
        is_local: bool,
        page: ResultPage,
        page_key: str,
    ) -> None:
        self._name = name
        self._context_length = context_length
        self._encoder = PromptEncoder(target, context_length)
        self._sampling = default_sampling(target)
        self._api_key = api_key
        self._is_local = is_local
        self._created = int(time.time())
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="serve")
        self._document = cache(page.document)
        self._page_key = page_key
        # loaded at the first question, since it doubles the memory
        self._original = cache(lambda: PromptEncoder(page.open_original(), context_length))

    def status(self, request: Request) -> Response:
        self._admit_to_page(request)
        key = request.path_params.get("key", "")
        has_key = self._api_key or (key and secrets.compare_digest(key.encode(), self._page_key.encode()))
        document = self._document() if has_key else public_status(self._document())
        return Response(json.dumps(document), media_type="application/json", headers=PAGE_HEADERS)

    async def models(self, request: Request) -> Response:
        self._admit(request)
        model = {
            "id": self._name,
            "object": "model",
            "created": self._created,
            "owned_by": "swarm",
            "max_model_len": self._context_length,
        }
        if request.path_params.get("name", self._name) != self._name:
            raise RequestError(f"the only model is {self._name}", status=404, code="model_not_found")
        return JSONResponse(model if request.path_params else {"object": "list", "data": [model]})

    async def complete(self, request: Request, *, is_chat: bool, original: bool = False) -> Response:
        self._admit(request)
        body = await _read_body(request)
        asked = parse_request(ChatRequest, body) if is_chat else parse_request(CompletionRequest, body)
        encoder = await self._load_original(request) if original else self._encoder
        completion = await asyncio.to_thread(ServedAnswer, encoder, asked, self._sampling)
        reply = _Reply(self._name, is_chat)
        pieces = self._generate(completion, request)
        if asked.stream:
            events = reply.events(pieces, completion, with_usage=asked.stream_options.include_usage)
            return StreamingResponse(events, media_type="text/event-stream", headers={"Cache-Control": "no-cache"})
        return JSONResponse(reply.whole([piece async for piece in pieces], completion))

    async def _load_original(self, request: Request) -> PromptEncoder:
        self._admit_to_page(request)
        try:
            return await asyncio.wrap_future(self._worker.submit(self._original))
        except SwarmError as error:
            raise RequestError(error.summary, status=503) from None

    def _admit_to_page(self, request: Request) -> None:
        """The page quotes held-out rows, so `--host` and `--origin` alone do not open it to others."""
        self._admit(request)
        is_here = all(map(is_loopback_host, (request["client"][0], request.url.hostname or "")))
        is_own_page = request.headers.get("Origin") in (None, f"http://{request.url.netloc}")
        if not (self._api_key or (is_here and is_own_page)):
            raise RequestError("open this page on localhost, or start swarm serve with --api-key", status=403)

    def _admit(self, request: Request) -> None:
        if self._api_key:
            sent = request.headers.get("Authorization", "").encode("latin-1")
            if not secrets.compare_digest(sent, f"Bearer {self._api_key}".encode()):
                raise RequestError("the API key is missing or wrong", status=401, code="invalid_api_key")
        elif self._is_local and not is_loopback_host(request.url.hostname or ""):
            raise RequestError("use the host name localhost, or start swarm serve with --api-key", status=403)

    async def _generate(self, completion: ServedAnswer, request: Request) -> AsyncGenerator[Delta]:
        loop = asyncio.get_running_loop()
        abandoned = threading.Event()
        pieces = asyncio.Queue[Delta | None]()

        def work() -> None:
            with explained_memory_errors("send a shorter prompt, "):
                for piece in completion.pieces():
                    if abandoned.is_set():
                        return
                    loop.call_soon_threadsafe(pieces.put_nowait, piece)

        job = loop.run_in_executor(self._worker, work)
        job.add_done_callback(lambda _: pieces.put_nowait(None))
        try:
            while not await request.is_disconnected():
                with contextlib.suppress(TimeoutError):
                    if (piece := await asyncio.wait_for(pieces.get(), DISCONNECT_CHECK_S)) is None:
                        job.result()
                        return
                    if piece:
                        yield piece
        except SwarmError as error:
            raise RequestError(" ".join(str(error).split()), status=503) from None
        finally:
            abandoned.set()
            job.cancel()


class _Reply:
    """The JSON objects of one response."""

    def __init__(self, model: str, is_chat: bool) -> None:
        self._is_chat = is_chat
        self._head = {
            "id": ("chatcmpl-" if is_chat else "cmpl-") + secrets.token_hex(12),
            "created": int(time.time()),
            "model": model,
            "object": "chat.completion.chunk" if is_chat else "text_completion",
        }

    def whole(self, pieces: list[Delta], completion: ServedAnswer) -> dict[str, Any]:
        message: Delta = {"role": "assistant", "content": ""}
        for piece in pieces:
            message |= {key: message[key] + new if key in message else new for key, new in piece.items()}
        content = {"message": message} if self._is_chat else {"text": message["content"]}
        kind = {"object": "chat.completion"} if self._is_chat else {}
        return self._with_choice(content, completion.finish_reason) | kind | {"usage": completion.usage}

    async def events(
        self, pieces: AsyncGenerator[Delta], completion: ServedAnswer, *, with_usage: bool
    ) -> AsyncIterator[str]:
        """Server-sent events."""
        if self._is_chat:
            yield _event(self._with_choice({"delta": {"role": "assistant", "content": ""}}))
        try:
            async with contextlib.aclosing(pieces):
                async for piece in pieces:
                    yield _event(self._with_choice({"delta": piece} if self._is_chat else {"text": piece["content"]}))
        except RequestError as error:  # the status line has been sent
            yield _event(error.body)
            return
        yield _event(self._with_choice({"delta": {}} if self._is_chat else {"text": ""}, completion.finish_reason))
        if with_usage:
            yield _event({**self._head, "choices": [], "usage": completion.usage})
        yield "data: [DONE]\n\n"

    def _with_choice(self, content: dict[str, Any], finish_reason: str | None = None) -> dict[str, Any]:
        return {**self._head, "choices": [{"index": 0, **content, "logprobs": None, "finish_reason": finish_reason}]}


def _event(data: dict[str, Any]) -> str:
    return f"data: {json.dumps(data)}\n\n"


async def _read_body(request: Request) -> bytes:
    body = bytearray()
    declared = int(request.headers.get("Content-Length", 0))
    if declared <= MAX_REQUEST_BYTES:
        async for chunk in request.stream():
            body += chunk
            if len(body) > MAX_REQUEST_BYTES:
                break
    if max(declared, len(body)) > MAX_REQUEST_BYTES:
        message = f"the request is larger than {format_bytes(MAX_REQUEST_BYTES)}: shorten the prompt"
        raise RequestError(message, status=413, code="request_too_large")
    return bytes(body)


async def _error_response(request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        routes = "GET /v1/models, POST /v1/chat/completions and POST /v1/completions"
        error = RequestError(f"{error.detail}: the routes are {routes}", status=error.status_code)
    elif not isinstance(error, RequestError):
        error = RequestError(f"the request failed with {type(error).__name__}", status=500)
    return JSONResponse(error.body, status_code=error.status)
