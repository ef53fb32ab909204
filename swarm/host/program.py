"""Argument parsing, startup and exit of all commands: quiet libraries, readable errors, and no traceback after Ctrl+C.
Nothing heavy is imported, so that --help does not wait for torch.
"""

import argparse
import contextlib
import filecmp
import gc
import importlib
import io
import logging
import os
import re
import shutil
import signal
import sys
import textwrap
import unicodedata
import warnings
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, NoReturn, TextIO

from swarm.errors import SwarmError, did_you_mean
from swarm.host import operations, system
from swarm.host.files import explain_os_error, is_disk_full
from swarm.host.hardware.container import limit_threads
from swarm.host.libraries.triton_leaks import hide_leak_report
from swarm.host.output_filter import filter_standard_streams
from swarm.host.own_process import take_arguments
from swarm.host.pasted import plain_addresses, plain_arguments

PRIVATE = {
    "HF_HUB_DISABLE_TELEMETRY": "1",  # versions of the libraries, with each request
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",  # the name of each data set that is opened
    "DISABLE_SAFETENSORS_CONVERSION": "1",  # transformers asks the hub to convert models that have only a .bin
}
"""The variables that keep libraries from sending the hub more than their requests for files"""
FINAL_EXIT_CODES = (2, 77, 130)
"""The exit codes after which a restart would not help: a wrong setting, a peer that is not admitted, and Ctrl+C"""
LAUNCHD_VARIABLE = "STARTED_BY_SWARM_LAUNCH_AGENT"
"""Since launchd restarts a program after any non-zero exit code, this variable turns `FINAL_EXIT_CODES` into 0"""
_SUGGESTED_COMMAND = re.compile(
    r"(?<![^\s`(])(?<!-m )(?<!\b(?:of|by) )(?<!\bfrom )(?<!\b[Tt]he )(?<!\ba )swarm (--help|chat|completion|demo|doctor"
    r"|evaluate|export|finish|follow|group|identity|invite|join|limits|monitor|pause|peer|plan|remove|resume|runs?"
    r"|serve|service|start|status|stop)(?![./-]?\w)"
)
"""A command in a message, unless it is only mentioned, as in: an option of swarm peer"""
HUGE_PAGES_VARIABLE = "THP_MEM_ALLOC_ENABLE"


class HelpFormatter(argparse.HelpFormatter):
    """Wraps a description to the terminal's width, except for indented paragraphs: those are examples."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        wrap = super()._fill_text
        paragraphs = text.strip().split("\n\n")
        return "\n\n".join(one if one.startswith(" ") else wrap(one, width, indent) for one in paragraphs)


class CommandParser(argparse.ArgumentParser):
    """The parser of one command. It suggests the intended option for a misspelled one."""

    def __init__(self, command: str, description: str | None) -> None:
        super().__init__(prog=f"swarm {command}", description=description, formatter_class=HelpFormatter)
        self._typed: Sequence[str] = ()

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        self._typed = plain_arguments(sys.argv[1:] if args is None else args)
        options, unknown = super().parse_known_args(self._typed, namespace)
        if getattr(options, "initial_peers", None):
            options.initial_peers = plain_addresses(options.initial_peers)
        return options, unknown

    def add_home(self) -> None:
        """Add --home, for commands that act on the user's own peer."""
        self.add_argument(
            "--home", type=Path, default=default_home(), metavar="DIR", help="home folder of the peer (~/.swarm)"
        )

    def error(self, message: str) -> NoReturn:
        prepare_streams()
        super().error("; ".join([message, *typos(self._typed, self._option_string_actions)]))


def add_join_timeout(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--join-timeout-s", type=float, default=20.0, metavar="S", help="timeout for joining (20)")


def print_stderr(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def print_error(error: SwarmError) -> None:
    print_wrapped(str(error))


def print_wrapped(text: str, file: TextIO | None = None) -> None:
    """Print to `file` (default: stderr), wrapped between words in a terminal. Rows are padded instead of ended, so
    that a copied command stays one line. Commands are made `runnable`."""
    file = file or sys.stderr
    width = shutil.get_terminal_size().columns
    for line in runnable(text).split("\n"):
        if file.isatty() and len(line) > width:
            rows = textwrap.wrap(line, max(1, width - 1), break_long_words=False, break_on_hyphens=False)
            line = "".join(row + " " * (width - _columns(row) % width) for row in rows).rstrip()
        print(line, file=file, flush=True)


def _columns(text: str) -> int:
    visible = [character for character in text if unicodedata.category(character) not in ("Mn", "Cf")]
    return len(visible) + sum(unicodedata.east_asian_width(character) in ("W", "F") for character in visible)


def can_ask() -> bool:
    """Whether a person can answer a question. A script inherits its terminal, so any redirected stream means no."""
    return sys.stdin.isatty() and sys.stdout.isatty() and sys.stderr.isatty()


def confirm(question: str, *, default: bool = False) -> bool:
    """Ask a question on the terminal until the answer is yes or no. No answer means `default`."""
    while True:
        print(f"{question} [{'Y/n' if default else 'y/N'}] ", end="", file=sys.stderr, flush=True)
        if (answer := sys.stdin.readline().strip().lower()) in ("y", "yes", "n", "no", ""):
            return answer.startswith("y") if answer else default


def command_name(command: str) -> str:
    """The command as the user types it: `python -m swarm.peer` if the program was started that way, otherwise `swarm
    COMMAND`."""
    started = getattr(sys.modules["__main__"].__dict__.get("__spec__"), "name", "").removesuffix(".__main__")
    return f"python -m {started}" if started == f"swarm.{command}" else f"swarm {command}"


def start_words(command: str) -> str:
    """How the user starts a command of this installation: `swarm peer` if that is on the PATH, otherwise with its
    path, as in a virtual environment that is not active."""
    script = installed_script("swarm")
    if (found := shutil.which("swarm")) is not None and _is_same_script(Path(found), script):
        return f"swarm {command}"
    words = [str(script)] if script.is_file() else [sys.executable, "-m", "swarm"]
    return f"{system.shell_command(words)} {command}"


def installed_script(name: str) -> Path:
    """Where this installation has a package's command, if it has it."""
    return Path(sys.executable).with_name(f"{name}.exe" if system.IS_WINDOWS else name)


def _is_same_script(found: Path, script: Path) -> bool:
    if system.IS_WINDOWS and script.is_file():  # uv and pipx put a copy on the PATH there, and not a link
        return filecmp.cmp(found, script, shallow=False)
    return found.resolve().parent == script.parent.resolve()


def runnable(message: str) -> str:
    """Replace each `swarm COMMAND` in a message by its `start_words`. This happens when the message is shown, because
    events and errors also reach other machines. Never apply it to an invitation, to data or to a model's answer."""
    return _SUGGESTED_COMMAND.sub(lambda match: start_words(match[1]), message)


def default_home() -> Path:
    """The home folder of all commands that get no --home."""
    return Path(os.environ.get("SWARM_HOME", "").strip() or "~/.swarm")


def typos(typed: Iterable[str], options: Collection[str]) -> list[str]:
    """A suggestion for each unknown option that resembles a known one."""
    words = [word.partition("=")[0] for word in typed if word.startswith("--")]
    return [hint for word in words if word not in options and (hint := did_you_mean(word, options))]


def prepare_streams() -> None:
    """Treat a closed standard stream as /dev/null, and replace control codes and what the locale cannot show."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115
    stdout = sys.stdout
    if isinstance(stdout, io.TextIOWrapper) and stdout.errors in ("strict", "surrogateescape"):
        # in UTF-8, only the bytes of file names in other encodings can fail, and scripts need those unchanged
        stdout.reconfigure(errors="surrogateescape" if stdout.encoding.lower() == "utf-8" else "replace")
    filter_standard_streams()


def guarded(work: Callable[[], int]) -> int:
    """Run `work` and return the exit code, which is 130 after Ctrl+C. A SwarmError is printed."""
    prepare_streams()
    try:
        code = work()
    except PermissionError as error:
        if error.filename is None:
            raise
        do = "check the owner and permissions of its folders, or choose another folder; sudo may have created them"
        print_error(SwarmError(f"cannot access {error.filename}", why="permission denied", do=do))
        code = SwarmError.exit_code
    except OSError as error:
        if not is_disk_full(error):
            raise
        print_error(explain_os_error(error, f"cannot write {error.filename or 'a file'}"))
        code = SwarmError.exit_code
    except SwarmError as error:
        print_error(error)
        code = error.exit_code
    except KeyboardInterrupt:
        code = 130
    return 0 if code in FINAL_EXIT_CODES and LAUNCHD_VARIABLE in os.environ else code


def start(main: Callable[[Sequence[str]], int], arguments: Sequence[str] | None = None) -> NoReturn:
    """Run a command's `main` as the program, with the arguments that it was started with."""
    prepare_streams()
    quiet_libraries(False)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that child processes are cleaned up
    try:
        with operations.reporting(operations.OperationLines(print_stderr)):
            code = main(take_arguments(sys.argv[0]) if arguments is None else arguments)
        sys.stdout.flush()
    except BrokenPipeError:  # `... | head`: the reader has closed the pipe
        with contextlib.suppress(OSError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 0
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a second Ctrl+C would only add a traceback to the end
    sys.exit(code)


def import_quickly(modules: Sequence[str]) -> None:
    """Import large libraries without the garbage collector, which would scan their million objects repeatedly, and
    once more at the exit."""
    if all(name in sys.modules for name in modules):
        return
    hide_leak_report()
    gc.disable()
    try:
        for name in modules:
            importlib.import_module(name)
        gc.freeze()
    finally:
        gc.enable()


def quiet_libraries(verbose: bool) -> None:
    """Set the variables that control the libraries' logging, telemetry and threads. Call it before importing them.
    Values that the user has set are kept, and -v shows the logs.

    Idle threads are set to sleep. By default torch's threads spin, which halves the speed of a peer next to other
    programs and slows those down too."""
    if not (verbose or sys.warnoptions):
        warnings.simplefilter("ignore")  # such as a library's use of functions that another one has deprecated
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    limit_threads()
    use_huge_pages()
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    for name, value in PRIVATE.items():
        os.environ.setdefault(name, value)
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    hivemind_level = os.environ.setdefault("HIVEMIND_LOGLEVEL", "INFO" if verbose else "CRITICAL")
    logging.getLogger("hivemind").setLevel(hivemind_level)  # it may have read the variable already
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(name)s: %(message)s"))
    logger = logging.getLogger("swarm")
    logger.addHandler(handler)
    logger.propagate = False
    logger.setLevel(logging.INFO if verbose else logging.ERROR)


def use_huge_pages() -> None:
    """Makes torch ask Linux for transparent huge pages, for tensors of 2 MiB and more. Call it before torch allocates
    its first tensor. A value that the user has set stays.

    Rounds and inner steps allocate tensors that are too large for any heap, so each gets new memory from the kernel.
    With pages of 4 KiB, the page faults of such a tensor take several times longer than filling it."""
    if os.path.isdir("/sys/kernel/mm/transparent_hugepage"):  # otherwise torch warns
        os.environ.setdefault(HUGE_PAGES_VARIABLE, "1")
