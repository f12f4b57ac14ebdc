"""The hardware baseline, or "floor". No system on this machine can beat it, and all other measurements are compared with it.

One process sends blocks of bytes over blocking sockets to three receivers, which write and fdatasync files in one directory.
Latency is measured with one body at a time, of the benchmark's size. The rate is measured with one block at a time, which has
the bodies that fit 64 KiB, or one larger body. The files are zero-filled beforehand, and Nagle's algorithm is off. A block
counts once all three receivers have responded. The code calls a block a `frame`.

``python -m trilogue.bench.harness.baseline SOCKET FILE BODY_BYTES`` runs a receiver, which reads a block, writes it, syncs it
and responds with one byte. It does the minimum that any store must do, without message headers, checksums or an event loop.
"""

import math
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits

RATE_FRAME_BYTES: Final = 64 * 1024
WARM_UP_FRAMES: Final = 50
END: Final = b"\xff"  # a block that starts with this byte ends the measurement of one block size
RESPONSE: Final = b"\x01"


class HardwareBaseline(NamedTuple):
    """Baseline latencies in ns, for small and for large blocks. Each lasts from the send until all three receivers respond."""

    small_frames_ns: list[int]
    large_frames_ns: list[int]
    body_bytes: int = limits.BODY_BYTES
    spread: float = 1.0  # the faster of two merged baselines' rates, divided by the slower

    def merged_with(self, other: HardwareBaseline) -> HardwareBaseline:
        """Merge the baselines from before and after a benchmark. Both are measured because the machine's speed drifts."""
        slower, faster = sorted(one.messages / one.seconds for one in (self, other))
        small, large = self.small_frames_ns + other.small_frames_ns, self.large_frames_ns + other.large_frames_ns
        return HardwareBaseline(small, large, self.body_bytes, max(self.spread, other.spread, faster / slower))

    @property
    def messages(self) -> int:
        return len(self.large_frames_ns) * _frame_sizes(self.body_bytes)[1] // self.body_bytes

    @property
    def seconds(self) -> float:
        return sum(self.large_frames_ns) / 1e9


def _frame_sizes(body_bytes: int) -> tuple[int, int]:
    return body_bytes, max(1, RATE_FRAME_BYTES // body_bytes) * body_bytes


def measure_baseline(
    directory: Path, body_bytes: int, timeout_s: float, part_s: float = limits.FLOOR_PART_S
) -> HardwareBaseline:
    """Measure each block size for `part_s` seconds in a temporary subdirectory of `directory`, which must be on a disk.

    Raises `Unavailable` if the measurement fails, or if a receiver takes longer than `timeout_s` to start or to respond.
    """
    try:
        with tempfile.TemporaryDirectory(prefix="floor-", dir=directory) as scratch, ExitStack() as stack:
            sockets = [_start_receiver(stack, Path(scratch, f"copy-{k}"), body_bytes, timeout_s) for k in range(limits.COPIES)]
            _await_responses(sockets)
            small, large = (_lock_step(sockets, frame_bytes, part_s) for frame_bytes in _frame_sizes(body_bytes))
            return HardwareBaseline(small, large, body_bytes)
    except OSError as error:
        raise Unavailable(f"the floor could not be measured in {directory}: {error}") from None


def _start_receiver(stack: ExitStack, path: Path, body_bytes: int, timeout_s: float) -> socket.socket:
    """Start a receiver that writes to `path`, and return the sender's socket. Both end when `stack` closes."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ours = stack.enter_context(socket.create_connection(listener.getsockname(), timeout=timeout_s))
        theirs, _ = listener.accept()
    for end in (ours, theirs):
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    # Use the kernel's socket timeout, which has no overhead. Python's timeout would poll before every read.
    ours.settimeout(None)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", math.ceil(timeout_s), 0))
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", "trilogue.bench.harness.baseline", str(theirs.fileno()), path, str(body_bytes)],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            process_group=0,  # shield the receiver from Ctrl-C; it exits when its connection closes
        )
    stack.enter_context(process)
    stack.callback(process.kill)
    return ours


def _await_responses(sockets: Sequence[socket.socket]) -> None:
    for connection in sockets:
        if not connection.recv(1):
            raise ConnectionError("a receiver exited early")


def _lock_step(sockets: Sequence[socket.socket], frame_bytes: int, seconds: float) -> list[int]:
    """Send one block at a time for `seconds`. Return the ns that each block took to get all three responses."""
    frame = b"\x00" + os.urandom(frame_bytes - 1)
    clock = time.perf_counter_ns
    spans: list[int] = []
    first, second, third = sockets
    for _ in range(WARM_UP_FRAMES):
        for connection in sockets:
            connection.sendall(frame)
        _await_responses(sockets)
    before = clock()
    stop = before + int(seconds * 1e9)
    while before < stop or not spans:
        first.sendall(frame)
        second.sendall(frame)
        third.sendall(frame)
        if not (first.recv(1) and second.recv(1) and third.recv(1)):
            raise ConnectionError("a receiver exited early")
        after = clock()
        spans.append(after - before)
        before = after
    for connection in sockets:
        connection.sendall(END.ljust(frame_bytes, b"\x00"))
    _await_responses(sockets)
    return spans


def _preallocate(path: str, size: int) -> int:
    """Create a file of `size` synced zero bytes, so that later writes change no metadata, and return its descriptor."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    written, zeros = 0, bytes(1 << 20)
    while written < size:
        written += os.write(fd, zeros[: size - written])
    os.fsync(fd)
    return fd


def _receive(connection: socket.socket, fd: int, file_bytes: int, frame_bytes: int) -> None:
    """Receive, write and sync blocks one at a time, until a block starts with `END`. Writes wrap around at the file's end."""
    frame = memoryview(bytearray(frame_bytes))
    offset = 0
    read = connection.recv_into
    store = os.pwrite
    sync = os.fdatasync
    respond = connection.send
    while True:
        got = 0
        while got < frame_bytes:
            n = read(frame[got:])
            if n == 0:
                return
            got += n
        if frame[0] == END[0]:
            respond(RESPONSE)
            return
        if offset + frame_bytes > file_bytes:
            offset = 0
        store(fd, frame, offset)
        sync(fd)
        respond(RESPONSE)
        offset += frame_bytes


if __name__ == "__main__":
    _, socket_fd, path, body_size = sys.argv
    fd = _preallocate(path, limits.FLOOR_FILE_BYTES)
    connection = socket.socket(fileno=int(socket_fd))
    connection.send(RESPONSE)
    for frame_bytes in _frame_sizes(int(body_size)):
        _receive(connection, fd, limits.FLOOR_FILE_BYTES, frame_bytes)
