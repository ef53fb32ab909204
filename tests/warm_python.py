"""A replacement for `python` that has already imported torch and transformers.

These imports take longer than most programs that tests start. A server imports them once, and forks each program. The
process that the test has started passes its streams, environment and signals to the fork, and exits with its code.
Unlike simulators/forked.py, the server imports nothing of swarm, so it can run any checkout. The programs
that a fork starts are forks too. It does not suit tests of imports, of the variables that these libraries read, or of
a process's memory or children.
"""

import atexit
import contextlib
import gc
import importlib.util
import json
import os
import runpy
import shlex
import signal
import socket
import subprocess
import sys
import threading
import types

LIBRARIES = (
    "transformers.models.auto.modeling_auto",
    "transformers.models.gptj.modeling_gptj",
    "transformers.models.llama.modeling_llama",
    "scipy.stats",
    "ollama",
    "unittest.mock",
)
QUIET = {"TRANSFORMERS_VERBOSITY": "error", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
"""swarm sets these before it imports the libraries"""
MAX_REQUEST_BYTES = 2**20


@contextlib.contextmanager
def serving(folder):
    """Yields the path of the replacement."""
    address = str(folder / "socket")
    program = folder / "python"
    program.write_text(f'#!/bin/sh\nexec {shlex.join([sys.executable, "-IS", __file__, address])} "$@"\n')
    program.chmod(0o700)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, str(program)], stdin=listener, env=os.environ | QUIET
        )
    try:
        yield str(program)
    finally:
        server.kill()
        server.wait()


def warm_starts(executable):
    """A patch with which `subprocess` runs modules, programs and scripts in the replacement."""
    from unittest import mock  # not at the top, where each start of the replacement would pay for it

    start = subprocess.Popen.__init__

    def start_warm(process, args, *more, **options):
        if args[0] == sys.executable and is_program(args[2] if args[1] == "-P" else args[1]):
            options["executable"] = executable
        start(process, args, *more, **options)

    return mock.patch.object(subprocess.Popen, "__init__", start_warm)


def is_program(word):
    return word in ("-m", "-c") or str(word).endswith(".py")


def request_run(address, *arguments):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(address)
        socket.send_fds(connection, [json.dumps([arguments, os.getcwd(), dict(os.environ)]).encode()], [0, 1, 2])
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, frame: connection.send(bytes([number])))
        code = int(connection.recv(16))
    return code if code >= 0 else 128 - code


def serve():
    """Returns only in a fork, with the request that it should run."""
    if importlib.util.find_spec("triton"):  # as in swarm/host/libraries/triton_leaks.py
        atexit.register(lambda: os.dup2(os.open(os.devnull, os.O_WRONLY), 2))
    gc.disable()
    for name in LIBRARIES:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as listener:
        connection, _ = listener.accept()
        while os.fork():
            connection.close()
            connection, _ = listener.accept()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with connection:
        request, streams, _, _ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 3)
        if pid := os.fork():
            supervise(pid, connection)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", buffering=1, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    return json.loads(request)


def supervise(pid, connection):
    def pass_signals():
        while number := connection.recv(1):
            os.kill(pid, number[0])
        os.kill(pid, signal.SIGKILL)

    threading.excepthook = lambda error: None  # the program may have ended already
    threading.Thread(target=pass_signals).start()
    _, status = os.waitpid(pid, 0)
    with contextlib.suppress(OSError):
        connection.send(str(os.waitstatus_to_exitcode(status)).encode())
    os._exit(0)


def run(executable, arguments, folder, environment):
    os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    os.environ.pop("SWARM_PARENT_PID", None)  # a peer would not find that parent. It ends with its requester instead
    warm_starts(executable).start()
    sys.modules["torch"].seed()
    sys.modules["numpy"].random.seed()
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    sys.orig_argv = [sys.executable, *arguments]
    if is_safe := arguments[0] == "-P":
        del arguments[0]
    match arguments:
        case ["-m", module, *words]:
            sys.argv = ["-m", *words]
            sys.path[:0] = [] if is_safe else [folder]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", program, *words]:
            sys.argv = ["-c", *words]
            sys.path[:0] = [] if is_safe else [folder]
            sys.modules["__main__"] = types.ModuleType("__main__")
            exec(program, vars(sys.modules["__main__"]))
        case [script, *_]:
            sys.argv = arguments
            sys.path[:0] = [] if is_safe else [os.path.dirname(os.path.abspath(script))]
            runpy.run_path(os.path.abspath(script), run_name="__main__")


if __name__ == "__main__":
    if sys.argv[2:]:
        sys.exit(request_run(*sys.argv[1:]))
    run(sys.argv[1], *serve())
