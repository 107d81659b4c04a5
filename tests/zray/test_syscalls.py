"""The fallbacks of zray/host/syscalls.py, with the names removed that some Python builds lack."""

import errno
import os
import select
import socket
import subprocess
import sys

import pytest

from zray.host import syscalls


@pytest.fixture(autouse=True)
def python_built_against_old_libc(monkeypatch):
    for name in ("memfd_create", "pidfd_open", "copy_file_range"):
        monkeypatch.delattr(os, name, raising=False)


def test_a_memfd_is_in_memory_and_can_be_sealed():
    flags = syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING
    with open(syscalls.memfd_create("test", flags), "wb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}").startswith("/memfd:test")
        assert not os.get_inheritable(file.fileno())
        file.truncate(10)
        syscalls.seal_size(file.fileno())
        for size in (5, 20):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_pidfd_becomes_readable_when_its_process_exits():
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        descriptor = syscalls.pidfd_open(child.pid)
        assert select.select([descriptor], [], [], 0)[0] == []
        child.kill()
        assert select.select([descriptor], [], [], 30)[0] == [descriptor]
        os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_open(child.pid)


@pytest.mark.parametrize("libc_has_it", [True, False])
def test_a_range_of_a_file_is_copied(tmp_path, monkeypatch, libc_has_it):
    if not libc_has_it:
        monkeypatch.setattr(syscalls, "libc", object)
    (tmp_path / "source").write_bytes(b"0123456789")
    with open(tmp_path / "source", "rb") as source, open(tmp_path / "target", "wb") as target:
        files = source.fileno(), target.fileno()
        assert syscalls.copy_file_range(*files, 4, read_at=3, write_at=2) == 4
        with pytest.raises(OSError) as raised:
            syscalls.copy_file_range(*reversed(files), 4, read_at=0, write_at=0)
    assert raised.value.errno == errno.EBADF
    assert (tmp_path / "target").read_bytes() == b"\0\0" + b"3456"


def test_a_peer_with_our_own_pid_is_unknown():
    # gVisor reports the asking process as the peer of every socket.
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert syscalls.peer_credentials(ours) == (0, os.geteuid())
