"""The calls of Windows' API for which the standard library has no function. Import it only on Windows."""

import ctypes
import functools
import sys
from ctypes import wintypes
from pathlib import Path

assert sys.platform == "win32"

_TOKEN_QUERY = 0x8
_TOKEN_USER = 1
_TOKEN_USER_BYTES = 256
_SDDL_REVISION = 1
_GENERIC_WRITE = 0x40000000
_CREATE_NEW = 1
_STD_OUTPUT_HANDLE = -11
_ENABLE_VIRTUAL_TERMINAL_PROCESSING = 0x4
_CURRENT_PROCESS = wintypes.HANDLE(-1)
_INVALID_HANDLE = wintypes.HANDLE(-1).value

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_security = ctypes.WinDLL("advapi32", use_last_error=True)
_kernel.CreateFileW.restype = wintypes.HANDLE
_kernel.GetStdHandle.restype = wintypes.HANDLE


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (("length", wintypes.DWORD), ("descriptor", wintypes.LPVOID), ("is_inherited", wintypes.BOOL))


def create_private_file(path: Path) -> None:
    """Create an empty file that only this user can open, whatever its folder allows. The access list is part of the
    creation, since a handle that another user opened first would keep working. Raises OSError."""
    attributes = ctypes.byref(_private_attributes())
    handle = _kernel.CreateFileW(str(path), wintypes.DWORD(_GENERIC_WRITE), 0, attributes, _CREATE_NEW, 0, None)
    if handle == _INVALID_HANDLE:
        code = ctypes.get_last_error()
        raise OSError(None, ctypes.FormatError(code), str(path), code)
    _kernel.CloseHandle(wintypes.HANDLE(handle))


def enable_escape_sequences() -> bool:
    """Make the console of stdout interpret escape sequences. Returns whether it does."""
    console = wintypes.HANDLE(_kernel.GetStdHandle(_STD_OUTPUT_HANDLE))
    mode = wintypes.DWORD()
    if not _kernel.GetConsoleMode(console, ctypes.byref(mode)):
        return False
    return bool(_kernel.SetConsoleMode(console, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING))


@functools.cache
def user_sid() -> str:
    """The security identifier of this process's user. Raises OSError."""
    token = wintypes.HANDLE()
    _check(_security.OpenProcessToken(_CURRENT_PROCESS, _TOKEN_QUERY, ctypes.byref(token)))
    try:
        user = ctypes.create_string_buffer(_TOKEN_USER_BYTES)
        _check(_security.GetTokenInformation(token, _TOKEN_USER, user, len(user), ctypes.byref(wintypes.DWORD())))
    finally:
        _kernel.CloseHandle(token)
    text = wintypes.LPWSTR()
    _check(_security.ConvertSidToStringSidW(wintypes.LPVOID.from_buffer(user), ctypes.byref(text)))
    sid = str(text.value)
    _kernel.LocalFree(text)
    return sid


@functools.cache
def _private_attributes() -> _SecurityAttributes:
    """Full access for the user and the system, and nothing inherited. It names the user and not the file's owner,
    which is a group for files that were written in an administrator's terminal."""
    rules = f"D:P(A;;FA;;;{user_sid()})(A;;FA;;;SY)"
    descriptor = wintypes.LPVOID()
    convert = _security.ConvertStringSecurityDescriptorToSecurityDescriptorW
    _check(convert(rules, _SDDL_REVISION, ctypes.byref(descriptor), None))
    return _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)


def _check(has_succeeded: int) -> None:
    if not has_succeeded:
        raise ctypes.WinError(ctypes.get_last_error())
