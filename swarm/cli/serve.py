"""swarm serve: answer requests of OpenAI clients with a checkpoint, an export, an adapter or a model on the hub.

    swarm serve                 your peer's model, at http://127.0.0.1:8000/v1
    swarm serve my-model --port 8080

The routes are /v1/models, /v1/chat/completions and /v1/completions, with streaming. Requests are answered one at a
time, with the weights that were loaded at the start. A browser shows the run's result, and asks the original and the
trained model side by side. Ctrl+C stops the server.
"""

import argparse
import os
import re
import secrets
import socket
from collections.abc import Sequence

from swarm.cli.model_options import add_options, add_system_option, check_options, open_target, positive
from swarm.errors import ConfigError
from swarm.home.run_store import RunStore
from swarm.host.program import CommandParser, guarded, print_stderr

USUAL_CONTEXT_LENGTH = 8192
"""The default limit. The attention over a longer prompt may not fit into memory"""
MAX_CONNECTIONS = 256


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(argv)
    check_options(parser, options)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    with _listen(options.host, options.port) as listener, open_target(options) as target:
        import uvicorn

        from swarm.inference.serving.app import is_loopback_host, make_app
        from swarm.inference.serving.result_page import ResultPage

        usual = min(target.longest_context, USUAL_CONTEXT_LENGTH)
        context_length = target.check_context(options.context_length or usual)
        host, port = listener.getsockname()[:2]
        is_local = is_loopback_host(host)
        name = options.name or (options.target.resolve().name if target.run is None else target.run.name)
        path = (options.target or options.home).expanduser().resolve()
        home = next((one for one in (path, *path.parents) if RunStore.all_in(one)), options.home)
        page_key = secrets.token_hex(10)
        app = make_app(
            target,
            name=name,
            context_length=context_length,
            api_key=options.api_key,
            is_local=is_local,
            origins=options.origin,
            page=ResultPage(target, home, device=options.device, base=options.base),
            page_key=page_key,
        )
        if not is_local and not options.api_key:
            print_stderr("warning: everyone who can reach this address can use the model. --api-key restricts that")
        print_stderr(f"Serving {target.what} as {name!r}, with up to {context_length:,} tokens. Ctrl+C stops it.")
        url = f"http://{f'[{host}]' if ':' in host else host}:{port}"
        link = f"{url.replace('//0.0.0.0', '//localhost')}/page/{page_key}"
        print_stderr(f"Try it in a browser at {link}\nOpenAI clients use:")
        print(f"{url}/v1", flush=True)
        config = uvicorn.Config(
            app, log_level="warning", lifespan="off", limit_concurrency=MAX_CONNECTIONS, timeout_graceful_shutdown=2
        )
        uvicorn.Server(config).run([listener])
    return 0


def _listen(host: str, port: int) -> socket.socket:
    """Bind before the model is loaded, so that a port in use is reported at once."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, OverflowError, TypeError) as error:
        number = getattr(error, "errno", None) or 0
        raise ConfigError(
            f"cannot listen on {host}, port {port}",
            why=os.strerror(number) if number > 0 else str(error),
            do="choose another --port (0 takes a free one), or check --host",
        ) from None


def _origin(text: str) -> str:
    if not re.fullmatch(r"\*|[\w+.-]+://[^/\s*]+/?", text):
        raise argparse.ArgumentTypeError("must be a scheme and a host, such as http://localhost:3000")
    return text.rstrip("/").lower()


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("serve", __doc__)
    add_options(parser)
    add_system_option(parser)
    parser.add_argument("--host", default="127.0.0.1", metavar="ADDRESS", help="address to listen on (127.0.0.1)")
    parser.add_argument("--port", type=int, default=8000, metavar="N", help="port to listen on; 0: a free one (8000)")
    parser.add_argument(
        "--api-key",
        default=os.environ.get("SWARM_API_KEY") or None,
        metavar="KEY",
        help="accept only requests with this key (the variable SWARM_API_KEY)",
    )
    parser.add_argument(
        "--origin",
        action="append",
        default=[],
        type=_origin,
        metavar="URL",
        help="allow web pages from this origin, such as http://localhost:3000, or * for all; can be repeated",
    )
    parser.add_argument("--name", metavar="NAME", help="the model's id in responses (the name of its run or folder)")
    parser.add_argument(
        "--context-length",
        type=positive,
        metavar="N",
        help=f"maximum tokens of prompt and answer together (the model's, up to {USUAL_CONTEXT_LENGTH})",
    )
    return parser
