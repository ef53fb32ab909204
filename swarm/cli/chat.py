"""swarm chat: talk to an export, an adapter, a checkpoint, a model on the hub, or a live swarm.

    swarm chat my-model                              line by line, until Ctrl+D
    swarm chat my-model --prompt "Who are you?"      one answer
    swarm chat --initial-peers /ip4/203.0.113.7/...  a swarm that is training

A chat model is asked in its tokenizer's chat template. Any other model continues one text that consists
of your lines and its answers, as every model does with --plain. /new starts over, and Ctrl+C ends an answer.
A live swarm computes each token with its peers. That is slow, but nothing is downloaded. Peers that hold the first or
the last fragment see your text.
"""

import argparse
import contextlib
import dataclasses
import json
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from types import FrameType
from typing import Any, TextIO

from swarm.cli.model_options import add_options, add_system_option, at_least_zero, check_options, open_target, positive
from swarm.errors import SwarmError
from swarm.host.program import CommandParser, guarded, print_stderr
from swarm.units import without_controls
lazy from swarm.checkpoint.scores.scorecard import prefers_greedy
lazy from swarm.inference.conversation import Conversation
lazy from swarm.inference.generation import make_token_sampler
lazy from swarm.inference.model_placement import explained_memory_errors
lazy from swarm.inference.model_target import check_target
lazy from swarm.inference.opened_model import OpenedModel

DEFAULT_ANSWER_TOKENS = 160
"""The limit for plain text, which rarely ends by itself"""
CHAT_ANSWER_TOKENS = 1024
CHAT_HELP = "/new: clear the history   /quit (or Ctrl+D): exit   Ctrl+C: stop an answer"


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_intermixed_args(argv)
    if options.question is not None:
        if options.prompt is not None:
            parser.error("give only one of QUESTION and --prompt, and put it in quotes")
        options.prompt = options.question
    check_options(parser, options)
    if options.plain and options.system:
        parser.error("--system needs a chat template, which --plain turns off")
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    check_target(options.target)
    with _ends_at_once(), open_target(options) as asked:
        if options.plain:
            asked = dataclasses.replace(asked, prompt_format=dataclasses.replace(asked.prompt_format, is_chat=False))
        usual = 0.0 if prefers_greedy(asked.scorecard) and not options.top_k else 0.8
        temperature = usual if options.temperature is None else options.temperature
        choose = make_token_sampler(
            asked.prompt_format, temperature=temperature, top_k=options.top_k, seed=options.seed
        )
        usual_tokens = CHAT_ANSWER_TOKENS if asked.prompt_format.is_chat else DEFAULT_ANSWER_TOKENS
        stop_at_newline = options.stop_at_newline
        if stop_at_newline is None:
            stop_at_newline = asked.prompt_format.ends_at_newline
        conversation = Conversation(
            asked,
            choose=choose,
            max_tokens=options.max_tokens or usual_tokens,
            stop_at_newline=stop_at_newline,
            context_length=options.context_length,
            warn=print_stderr,
        )
        if options.prompt is not None:
            print_answer(conversation, asked, options, options.prompt, goes_on=True)
        else:
            talk(conversation, asked, options)
    return 0


def talk(conversation: Conversation, asked: OpenedModel, options: argparse.Namespace) -> None:
    """Answer each line of the input until its end."""
    is_person = sys.stdin.isatty()
    if is_person:
        with contextlib.suppress(ImportError):
            import readline  # noqa: F401  arrow keys in input()
        print_stderr(f"This is {asked.what}. {CHAT_HELP}")
    for line in input_lines(is_person):
        if line == "/quit":
            return
        if line == "/new":
            conversation.forget()
        elif line.startswith("/"):
            print_stderr(CHAT_HELP)
        elif line:
            try:
                with explained_memory_errors("begin a shorter conversation (/new), "):
                    print_answer(conversation, asked, options, line)
            except SwarmError as error:  # a swarm may answer again later
                print_stderr(str(error))
            except KeyboardInterrupt:
                if not options.json:
                    print(flush=True)


def input_lines(is_person: bool) -> Iterator[str]:
    while True:
        try:
            yield input("> " if is_person else "").strip()
        except EOFError:
            return
        except UnicodeDecodeError:
            print_stderr("that was not UTF-8 text")


def print_answer(
    conversation: Conversation, asked: OpenedModel, options: argparse.Namespace, line: str, *, goes_on: bool = False
) -> None:
    """Print the answer as it is generated, or as one JSON object. A thought goes to stderr."""
    began = time.monotonic()
    text = ""
    screen = AnswerPrinter()
    aside = AnswerPrinter(sys.stderr)
    for text in conversation.reply(line, goes_on=goes_on):
        if not options.json:
            aside.show(conversation.thought and f"(thinking: {conversation.thought}" + (")\n" if text else ""))
            screen.show(text)
    seconds = time.monotonic() - began
    if options.json:
        print(
            json.dumps(
                {
                    **asked.metadata,
                    "prompt": line,
                    "text": text,
                    **({"reasoning": conversation.thought} if conversation.thought else {}),
                    "tokens": len(conversation.ids),
                    "finish_reason": "length" if conversation.cut_reason else "stop",
                    "seconds": round(seconds, 2),
                }
            ),
            flush=True,
        )
    else:
        screen.show(text, is_all=True)
    if conversation.thought and not text:
        print_stderr("the model has not got beyond its thought")
    if conversation.cut_reason:
        print_stderr(conversation.cut_reason)
    if goes_on and not options.json:
        print_stderr(f"{len(conversation.ids)} tokens in {seconds:.1f} s")


class AnswerPrinter:
    """Prints a text as it grows. No control codes reach the terminal, since unknown people have trained the
    model and it could write anything."""

    def __init__(self, file: TextIO | None = None) -> None:
        self._shown = 0
        self._file = file

    def show(self, text: str, *, is_all: bool = False) -> None:
        """Print the new part of an answer. `text`: the whole answer so far. A trailing incomplete character is held
        back."""
        known = text if is_all else text.rstrip("\ufffd")
        new = known[self._shown :].expandtabs()
        self._shown = max(self._shown, len(known))
        safe = without_controls(new, keep="\n")
        print(safe, end="\n" if is_all else "", file=self._file, flush=True)


@contextlib.contextmanager
def _ends_at_once() -> Iterator[None]:
    """SIGTERM ends the program at once; Ctrl+C still ends only an answer."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def leave(number: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + number)

    before: Any = signal.signal(signal.SIGTERM, leave)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("chat", __doc__)
    add_options(parser)
    parser.add_argument("question", nargs="?", metavar="QUESTION", help="the same as --prompt")
    parser.add_argument("--prompt", metavar="TEXT", help="answer or continue this, and exit")
    add_system_option(parser)
    parser.add_argument("--plain", action="store_true", help="continue the text, without a chat template")
    parser.add_argument(
        "--max-tokens",
        type=positive,
        metavar="N",
        help=f"maximum number of new tokens ({CHAT_ANSWER_TOKENS} in a chat, {DEFAULT_ANSWER_TOKENS} for plain text)",
    )
    parser.add_argument(
        "--context-length", type=positive, metavar="N", help="tokens of prompt and answer (the model's)"
    )
    parser.add_argument(
        "--stop-at-newline",
        action=argparse.BooleanOptionalAction,
        help="end each answer at its first newline (default: for a model of --recipe)",
    )
    parser.add_argument(
        "--temperature", type=at_least_zero, metavar="T", help="0 is greedy (0.8; 0 for a task with right answers)"
    )
    parser.add_argument("--top-k", type=positive, default=0, metavar="K", help="sample from the top K tokens (all)")
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="random seed for sampling (0)")
    parser.add_argument("--json", action="store_true", help="print each answer as one JSON object")
    return parser
