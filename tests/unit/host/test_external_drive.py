"""A home folder works on a drive without sockets and permissions, such as one with exFAT."""

import errno
import socket
from pathlib import Path

import pytest

from swarm.home.control_socket import ControlSocket, NotRunning, ask_peer
from swarm.home.home import Home
from swarm.host import system

pytestmark = pytest.mark.skipif(system.IS_WINDOWS, reason="Windows uses neither Unix sockets nor modes")


@pytest.fixture
def drive(tmp_path, monkeypatch):
    bind = socket.socket.bind

    def bind_like_fuse(self, address):
        if self.family == socket.AF_UNIX and Path(address).resolve().is_relative_to(tmp_path):
            Path(address).touch()
            raise OSError(errno.EIO, "Input/output error")
        bind(self, address)

    monkeypatch.setattr(socket.socket, "bind", bind_like_fuse)
    return tmp_path


def test_commands_reach_the_peer(drive):
    server = ControlSocket(drive, lambda request: request)
    try:
        assert ask_peer(drive, "status") == {"command": "status"}
    finally:
        server.close()
    assert not list(drive.iterdir())
    with pytest.raises(NotRunning):
        ask_peer(drive, "status")


def test_the_daemon_gets_another_folder(drive, monkeypatch):
    from swarm.network.transport import p2pd

    monkeypatch.setattr(p2pd, "MAX_SOCKET_PATH", 1000)
    assert p2pd.socket_folder(drive) != drive and p2pd.socket_folder(drive.parent) == drive.parent


@pytest.mark.parametrize("refuses", [False, True])
def test_a_key_that_stays_readable_is_used_with_one_warning(tmp_path, monkeypatch, refuses):
    def chmod(path, mode):
        if refuses:
            raise PermissionError(errno.EPERM, "Operation not permitted")

    with Home.open(tmp_path) as home:
        key = home.key_bytes()
        (tmp_path / "identity.key").chmod(0o777)
        monkeypatch.setattr(Path, "chmod", chmod)
        assert home.key_bytes() == home.key_bytes() == key
        [note] = home.notes
    assert "cannot be restricted" in note
