"""For the tests that also run on Windows (docs/hardware.md)."""

import ctypes
import re
import stat

import pytest

from swarm.host.system import IS_WINDOWS


def posix_only(needs):
    return pytest.mark.skipif(IS_WINDOWS, reason=f"Windows has no {needs}")


def is_private(path):
    """Whether no other user can open this file or folder."""
    if not IS_WINDOWS:
        return stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600)
    from swarm.host.windows_api import user_sid

    security, access_list = ctypes.WinDLL("advapi32"), 4
    descriptor, text = ctypes.create_string_buffer(4096), ctypes.c_wchar_p()
    assert security.GetFileSecurityW(str(path), access_list, descriptor, 4096, ctypes.byref(ctypes.c_ulong()))
    convert = security.ConvertSecurityDescriptorToStringSecurityDescriptorW
    assert convert(descriptor, 1, access_list, ctypes.byref(text), None)
    allowed = set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value))
    return bool(allowed) and allowed <= {user_sid(), "SY", "BA", "LA", "OW"}  # the system, administrators, the owner
