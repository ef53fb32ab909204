"""The code for Windows, on every system. What Windows forbids, and Linux or wine allow, is injected as its error."""

import concurrent.futures
import contextlib
import errno
import itertools
import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from swarm.cli import demo, service
from swarm.data.files.text_cache import TextCache
from swarm.errors import ConfigError, HomeError
from swarm.events import Warning
from swarm.export.hf_folder import new_folder
from swarm.home import control_socket
from swarm.home.control_socket import SOCKET_FILE, ControlSocket, NotRunning, ask_peer, ask_to_finish
from swarm.home.home import LONGEST_INNER_PATH, WINDOWS_PATH_CHARS, Home, HomeInUse
from swarm.home.run_store import RunStore
from swarm.host import files, processes, program, system
from swarm.host.files import atomic_write
from swarm.peer.supervision import every_gpu
from swarm.store import garbage
from swarm.store.model_bundle import adopt
from swarm.store.models import stored_progress
from swarm.ui import journal
from tests.buses import warning_bus
from tests.systems import is_private
from tests.unit.store.support import object_names, write_weights
from tests.unit.store.test_model_bundle import RUN, content_of, hand_over, make_store


@pytest.fixture(autouse=True)
def windows(monkeypatch):
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    monkeypatch.setattr(files, "IN_USE_POLL_S", 0.0)


def forbid(monkeypatch, owner, name, is_forbidden, code=errno.EACCES):
    """Make a function fail if `is_forbidden` holds for its arguments. Returns the arguments of the failed calls."""
    function, refused = getattr(owner, name), []

    def guarded(*arguments, **options):
        if is_forbidden(*arguments):
            refused.append(arguments)
            raise OSError(code, os.strerror(code), str(arguments[0]))
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, guarded)
    return refused


@pytest.fixture
def scanner(monkeypatch):
    """A virus scanner, which has each file open during the first two attempts to move or delete it or its folder."""
    attempts = {}

    def is_scanned(path, *_):
        return next(attempts.setdefault(os.path.basename(path), itertools.cycle([True, True, False])))

    def start():
        for name in ("rename", "unlink"):
            forbid(monkeypatch, os, name, is_scanned)
        return forbid(monkeypatch, os, "replace", is_scanned)

    return start


def test_a_file_is_replaced_once_it_is_no_longer_open(tmp_path, scanner):
    atomic_write(tmp_path / "file", b"old")
    refused = scanner()
    atomic_write(tmp_path / "file", b"new\n")
    assert refused and (tmp_path / "file").read_bytes() == b"new\n" and os.listdir(tmp_path) == ["file"]


def test_a_file_that_stays_open_is_an_error_and_keeps_its_content(tmp_path, monkeypatch):
    atomic_write(tmp_path / "file", b"old")
    monkeypatch.setattr(files, "IN_USE_S", 0.01)
    forbid(monkeypatch, os, "replace", lambda *_: True)
    with pytest.raises(HomeError, match="another program has the file open"):
        atomic_write(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"old" and os.listdir(tmp_path) == ["file"]


def test_other_systems_do_not_repeat_an_operation(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "IS_WINDOWS", False)
    refused = forbid(monkeypatch, os, "replace", lambda *_: True)
    with pytest.raises(PermissionError):
        files.replace_path(tmp_path / "a", tmp_path / "b")
    assert len(refused) == 1


def test_a_file_that_is_being_replaced_does_not_count_as_damaged(tmp_path, monkeypatch):
    RunStore(tmp_path).names.write("{}")
    attempts = itertools.count()
    refused = forbid(monkeypatch, Path, "read_bytes", lambda path: next(attempts) < 2)
    assert RunStore(tmp_path).names.read_dict() == {} and refused


def test_a_model_is_adopted_while_its_folders_are_in_use(tmp_path, scanner, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 1e9)  # a manifest records when it was written
    friend = make_store(tmp_path / "friend", 1000, "B")
    stores = [make_store(tmp_path / name, 400, "A") for name in ("undisturbed", "scanned")]
    bundles = [hand_over(friend, store) for store in stores]
    adopt(stores[0], bundles[0], RUN)
    refused = scanner()
    adopt(stores[1], bundles[1], RUN)
    assert refused and stored_progress(stores[1], RUN).is_final and content_of(stores[1]) == content_of(stores[0])


def test_checkpoints_are_written_and_pruned_while_their_folders_are_in_use(tmp_path, scanner):
    refused = scanner()
    store = RunStore(tmp_path)
    for tokens in range(3):
        write_weights(store.checkpoints, RUN, tokens)
    assert garbage.free_up(store, 1)
    assert refused and sorted(os.listdir(store.checkpoints)) == ["000002", "000003"]
    assert len(object_names(tmp_path)) == 2 * RUN.fragments


def test_an_export_replaces_one_that_is_in_use(tmp_path, scanner):
    refused = scanner()
    for content in ("old", "new"):
        with new_folder(tmp_path / "model") as folder:
            (folder / "weights").write_text(content)
    assert refused and (tmp_path / "model/weights").read_text() == "new" and os.listdir(tmp_path) == ["model"]


def test_cached_text_is_written_while_an_older_file_is_being_read(tmp_path, monkeypatch):
    old, new = (TextCache(tmp_path, settings=[], content=[stamp]) for stamp in "ab")
    with old.write(".bin") as file:
        file.write(b"old")
    forbid(monkeypatch, os, "unlink", lambda path: Path(path) == old.path(".bin"))
    forbid(monkeypatch, os, "replace", lambda _, target: target == old.path(".bin"))
    for cache, content in [(new, b"new"), (old, b"old")]:
        with cache.write(".bin") as file:
            file.write(content)
        assert cache.path(".bin").read_bytes() == content


def test_the_journal_is_closed_before_it_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "MAX_JOURNAL_BYTES", 2000)
    monkeypatch.setattr(files, "IN_USE_S", 0.0)
    with contextlib.closing(journal.Journal(RunStore(tmp_path), bus=warning_bus(pytest.fail))) as log:
        forbid(monkeypatch, os, "replace", lambda *_: log._descriptor is not None)
        for number in range(100):
            log(Warning(str(number)))
    content = log.path.read_bytes()
    assert len(content) <= 2000 and b"\r" not in content and json.loads(content.splitlines()[-1])["text"] == "99"


def test_folders_are_not_opened_and_files_are_synced_with_write_access(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setattr(files, "IN_USE_S", 0.0)
    forbid(monkeypatch, os, "open", lambda path, flags: os.path.isdir(path) or not flags & os.O_RDWR)
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    files.sync_folder(tmp_path)
    files.sync_folder(tmp_path / "file")
    assert len(synced) == 1


def test_reading_at_an_offset_keeps_all_bytes_and_the_position(tmp_path):
    descriptor = files.open_private(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    os.write(descriptor, b"a\r\n\x1a\nb")
    assert files.read_at(descriptor, 4, 1) == b"\r\n\x1a\n"
    os.write(descriptor, b"c")
    os.close(descriptor)
    assert (tmp_path / "file").read_bytes() == b"a\r\n\x1a\nbc" and is_private(tmp_path / "file")


def test_a_second_peer_learns_the_holder_without_touching_the_locked_file(tmp_path, monkeypatch):
    refused = forbid(monkeypatch, Path, "open", lambda path, *_: path.name == "lock")
    with Home.open(tmp_path), pytest.raises(HomeInUse, match=f"process {os.getpid()}"):
        Home.open(tmp_path)
    assert not refused


def test_a_home_whose_files_would_have_too_long_paths_is_refused(tmp_path, monkeypatch):
    longest = tmp_path / "x".ljust(WINDOWS_PATH_CHARS - LONGEST_INNER_PATH - len(str(tmp_path)) - 1, "x")
    too_long = longest.with_name(f"{longest.name}x")
    Home.open(too_long).close()  # with long paths turned on
    assert not list(too_long.glob(".*"))
    forbid(monkeypatch, Path, "touch", lambda path: len(str(path)) > WINDOWS_PATH_CHARS, errno.ENOENT)
    with pytest.raises(HomeError, match="too long"):
        Home.open(too_long)


@pytest.fixture
def requests(tmp_path):
    """The requests that have reached a peer in `tmp_path`."""
    seen = []
    with contextlib.closing(ControlSocket(tmp_path, lambda request: seen.append(request) or {"pid": os.getpid()})):
        yield seen


def test_a_command_reaches_the_peer_through_a_private_file(tmp_path, requests):
    assert ask_peer(tmp_path, "pause", seconds=3) == {"pid": os.getpid()}
    assert requests == [{"command": "pause", "seconds": 3}] and is_private(tmp_path / SOCKET_FILE)


def test_a_command_without_the_secret_is_not_executed(tmp_path, requests):
    port = int.from_bytes((tmp_path / SOCKET_FILE).read_bytes()[:2])
    with socket.create_connection((control_socket.LOOPBACK, port), 30) as link, contextlib.suppress(ConnectionError):
        link.sendall(bytes(control_socket.SECRET_BYTES) + b'{"command": "finish"}\n')
        assert link.recv(100) == b""
    assert requests == []


@pytest.mark.parametrize("change", [lambda old: old[:-1] + bytes([old[-1] ^ 1]), lambda old: b"", lambda old: old * 2])
def test_an_answer_without_the_secret_or_a_damaged_file_means_no_peer(tmp_path, requests, change):
    (tmp_path / SOCKET_FILE).write_bytes(change((tmp_path / SOCKET_FILE).read_bytes()))
    with pytest.raises(NotRunning):
        ask_peer(tmp_path, "status")


def test_the_file_of_a_killed_peer_means_no_peer(tmp_path):
    with contextlib.closing(ControlSocket(tmp_path, dict)):
        address = (tmp_path / SOCKET_FILE).read_bytes()
    assert not (tmp_path / SOCKET_FILE).exists()
    (tmp_path / SOCKET_FILE).write_bytes(address)
    with pytest.raises(NotRunning):
        ask_peer(tmp_path, "status")


@pytest.fixture
def child():
    with subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as process:
        yield process


def test_a_child_is_asked_to_finish_through_its_socket(tmp_path, child):
    commands = []
    with contextlib.closing(ControlSocket(tmp_path, lambda one: commands.append(one["command"]) or {"pid": child.pid})):
        ask_to_finish(child, tmp_path)
    assert commands == ["status", "finish"] and child.poll() is None


def test_a_child_that_has_not_got_its_home_is_ended_and_the_other_peer_is_not(tmp_path, child, requests):
    ask_to_finish(child, tmp_path)
    assert child.wait(60) == processes.TERMINATED and requests == [{"command": "status"}]


def test_the_end_of_a_process_is_noticed_without_being_its_child(child):
    is_running = processes.parent_check(child.pid)
    assert is_running()
    child.communicate()
    assert not is_running() and not processes.parent_check(child.pid)()


def test_an_interruptible_wait_has_the_result_the_error_or_the_timeout(monkeypatch):
    monkeypatch.setattr(processes, "SIGNAL_POLL_S", 0.001)
    late, failed = concurrent.futures.Future(), concurrent.futures.Future()
    with pytest.raises(TimeoutError):
        processes.interruptible_result(late, 0.01)
    threading.Timer(0.02, late.set_result, [7]).start()
    assert processes.interruptible_result(late, None) == 7
    failed.set_exception(TimeoutError("of the work"))
    with pytest.raises(TimeoutError, match="of the work"):
        processes.interruptible_result(failed, None)


@pytest.mark.parametrize(
    "words, typed",
    [
        ([r"C:\Users\ada\swarm.exe", "-m", "a=b"], r"C:\Users\ada\swarm.exe -m a=b"),
        ([r"C:\Ada L\python.exe", "$x"], r"& 'C:\Ada L\python.exe' '$x'"),
        (["mv", "it's", "it\u2019s", ""], "mv 'it''s' 'it\u2019\u2019s' ''"),
    ],
)
def test_commands_are_quoted_for_powershell(words, typed):
    assert system.shell_command(words) == typed


def test_a_copy_of_the_command_on_the_path_counts_as_this_installation(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python.exe"))
    monkeypatch.setattr("shutil.which", lambda name: str(tmp_path / "copy.exe"))
    for name in ("swarm.exe", "copy.exe"):
        (tmp_path / name).write_text("starts this Python")
    assert program.runnable("swarm stop") == "swarm stop"
    (tmp_path / "copy.exe").write_text("starts another Python")
    assert program.runnable("swarm stop") == f"{tmp_path / 'swarm.exe'} stop"


def test_what_cannot_work_is_refused_with_the_alternative(tmp_path, capsys):
    assert service.main(["install", "--home", str(tmp_path)]) == 2 and "wsl --install" in capsys.readouterr().err
    assert demo.main(["--home", str(tmp_path)]) == 2 and "wsl --install" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="wsl --install"):
        every_gpu.gpu_devices()
    assert not os.listdir(tmp_path)
