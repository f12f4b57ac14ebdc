"""With this folder in its PYTHONPATH, a Python on Linux imitates one on macOS. On a real Mac, this file does nothing.

Linux's own calls and `/proc` are gone, `fcntl` has macOS's commands, and a plain fsync is an error.
"""

import errno
import fcntl
import os
import resource
import socket
import struct
import sys
import sysconfig
import time

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise POSIX_FADV_DONTNEED pwritev preadv O_TMPFILE memfd_create sched_getaffinity",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
    errno: "EUCLEAN",
}


def control(fd, command, argument=0, real=fcntl.fcntl, sync=os.fsync):
    if command == 51:  # F_FULLFSYNC
        return sync(fd)
    if command == 42:  # F_PREALLOCATE, which leaves the file's size as it is
        flags, mode, offset, length, _ = struct.unpack("=Iiqqq", argument)
        assert (flags, mode, offset, length > 0) == (4, 3, 0, True)
        return argument
    return real(fd, command, argument)


def plain_sync(fd):
    raise AssertionError("a plain fsync leaves the data in the drive's cache")


def read_clock(clock, real=time.clock_gettime_ns):
    assert clock != 7, "macOS has no CLOCK_BOOTTIME"
    return real(clock)


def hide_proc(event, arguments):
    reads_proc = event in ("open", "os.scandir", "os.listdir") and str(arguments[0]).startswith("/proc/")
    if reads_proc and not sys._getframe(1).f_globals.get("__name__", "").startswith("psutil"):  # It has its own code for macOS.
        raise FileNotFoundError(errno.ENOENT, "macOS has no /proc", arguments[0])


if sys.platform == "linux":
    sysconfig.get_config_vars()
    for name in ("asyncio", "ctypes", "psutil", "typer", "urllib.request", "uuid", "uvloop"):  # They need the real platform.
        __import__(name)
    for module, names in LINUX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count
    fcntl.fcntl, os.fsync, time.clock_gettime_ns, sys.platform = control, plain_sync, read_clock, "darwin"
    __import__("tempfile")._O_TMPFILE_WORKS = False  # It notes this when it is imported.
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    sys.addaudithook(hide_proc)
