"""Splits a connection's bytes into messages, and decides when each is handled.

- Oversized wire frames are refused. Until the peer is authenticated, the size limit is `handshake_bytes_max`.
- *Turns.* A connection handles at most `turn_frames_max` wire frames or `turn_bytes` per event loop iteration. The remaining
  wire frames wait for the next iteration, and the socket is not read until then.
- *Back-pressure.* The accepting side *holds back* a peer's wire frames while the peer does not read its responses, has too many
  requests in flight, or is over its rate limits. The connecting side never holds back wire frames, so the two sides cannot
  deadlock.
- *Long frames.* A long wire frame of a trusted peer gets a buffer of its own, into which the rest of it is read.
"""

import asyncio
import threading
from time import thread_time
from typing import Final, Protocol

from zlib_ng.zlib_ng import crc32

from trilogue.actors.net.byte_stream import ByteStream, FrameWriter
from trilogue.actors.net.framing import MARK, PREFIX_BYTES, unpack_prefix, wrong_mark
from trilogue.actors.protocol.errors import ProtocolError, TrilogueError, VersionMismatch
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.counters import Counts

SHARED_BYTES: Final = 128 << 10
LONG_FRAME_BYTES_MIN: Final = 32 << 10
_NOTHING: Final = memoryview(b"")


class ReadBuffers:
    """`shared` takes any read, and is overwritten by the next one. A long wire frame borrows a buffer until it is whole."""

    __slots__ = ("_spare", "shared")

    def __init__(self) -> None:
        self.shared = memoryview(bytearray(SHARED_BYTES))
        self._spare = bytearray()  # A new buffer would first be filled with zeros.

    def borrow(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, with any contents."""
        if size_bytes > len(self._spare):
            return memoryview(bytearray(size_bytes))
        spare, self._spare = self._spare, bytearray()
        return memoryview(spare)[:size_bytes]

    def give_back(self, buffer: memoryview) -> None:
        """Keep the largest borrowed buffer for reuse."""
        if isinstance(whole := buffer.obj, bytearray) and len(whole) > len(self._spare):
            self._spare = whole


class _OfThread(threading.local):
    def __init__(self) -> None:
        self.buffers = ReadBuffers()


_of_thread: Final = _OfThread()


def read_buffers() -> ReadBuffers:
    return _of_thread.buffers


class Receiver(Protocol):
    peer: str
    closed: bool
    writable: bool
    answers_max: int

    def receive(self, payload: memoryview) -> None: ...
    def fail(self, error: TrilogueError) -> None: ...
    def spend(self, size_bytes: int, work_s: float = 0.0) -> None: ...
    def rate_limit_wait_s(self) -> float: ...


class FrameReader:
    """The receiving side of a connection. `may_hold_back` is true on the accepting side."""

    __slots__ = (
        "_buffer",
        "_buffers",
        "_bytes_max",
        "_counts",
        "_is_behind",
        "_is_held",
        "_is_limited",
        "_is_paused",
        "_is_trusted",
        "_limits",
        "_long",
        "_loop",
        "_may_hold_back",
        "_receiver",
        "_stream",
        "_was_delayed",
        "_writer",
        "missing",
        "must_yield",
        "owed",
    )

    def __init__(
        self,
        receiver: Receiver,
        stream: ByteStream,
        writer: FrameWriter,
        limits: Limits,
        counts: Counts,
        *,
        may_hold_back: bool,
    ) -> None:
        self.must_yield = False  # whether the next wire frame must wait for the next loop iteration
        self._receiver = receiver
        self._stream = stream
        self._writer = writer
        self._limits = limits
        self._counts = counts
        self._may_hold_back = may_hold_back
        self._loop = asyncio.get_running_loop()
        self._buffer = bytearray()
        self._buffers = read_buffers()
        self._long = _NOTHING  # a *long frame*; `_buffer` is empty meanwhile
        self.missing = _NOTHING  # the part of it that has not arrived
        self._bytes_max = limits.handshake_bytes_max
        self._is_trusted = False  # the peer has proved that it has all rights
        self._is_limited = False  # the peer has rate limits
        self.owed = 0  # responses that the peer still awaits
        self._is_behind = False  # buffered wire frames wait for their turn, or are held back
        self._is_held = False  # buffered wire frames are held back (*back-pressure*)
        self._is_paused = False
        self._was_delayed = False

    def admit(self, bytes_max: int, *, is_limited: bool) -> None:
        """Accept wire frames of up to `bytes_max` from the peer, which is now authenticated."""
        self._bytes_max = bytes_max
        self._is_trusted = not is_limited
        self._is_limited = is_limited
        self.must_yield = is_limited

    def feed(self, data: bytes | memoryview) -> None:
        """Handle the messages that these bytes complete, or keep a copy of them for later."""
        view = memoryview(data)
        if self.missing:
            part, view = view[: len(self.missing)], view[len(self.missing) :]
            self.missing[: len(part)] = part
            self.filled(len(part))
        self.read(view, len(view))

    def read(self, view: memoryview, size_bytes: int) -> None:
        """Like `feed`, for the first `size_bytes` of a buffer. None of them may belong to `missing`."""
        if self._buffer or self._is_limited or self._is_behind:
            self._buffer += view[:size_bytes]
            if not self._is_behind:
                self._take_buffered()
        elif size_bytes and (used := self._take(view, size_bytes)) < size_bytes:
            self._keep(view[used:size_bytes])
        if self._is_behind:
            self._update_reading()

    def _keep(self, rest: memoryview) -> None:
        """Keep the bytes that `_take` has left."""
        if self._receiver.closed:
            return
        if self._is_trusted and not self._is_behind and len(rest) >= PREFIX_BYTES:
            _, length, _ = unpack_prefix(rest)
            if length >= LONG_FRAME_BYTES_MIN:
                self._long = self._buffers.borrow(PREFIX_BYTES + length)
                self._long[: len(rest)] = rest
                self.missing = self._long[len(rest) :]
                return
        self._buffer += rest

    def filled(self, size_bytes: int) -> None:
        """Note that this many bytes were written to `missing`, and handle the wire frame if it is whole."""
        self.missing = self.missing[size_bytes:]
        if self.missing:
            return
        whole = self._long
        self._long = self.missing = _NOTHING
        if not self._take(whole, len(whole)):
            self._keep(whole)
        elif self.must_yield:
            self._end_turn()
        self._buffers.give_back(whole)
        if self._is_behind:
            self._update_reading()

    def _take_buffered(self) -> None:
        receiver = self._receiver
        began_s = thread_time() if self._is_limited else None
        with memoryview(self._buffer) as view:
            used = self._take(view, len(view))
        if began_s is not None:
            receiver.spend(used, thread_time() - began_s)
        # Replace the buffer: it cannot be resized while an exception or a profiler holds a view of it.
        if receiver.closed:
            self._buffer = bytearray()
        elif used:
            rest = memoryview(self._buffer)[used:]
            self._buffer = bytearray()
            self._keep(rest)

    def _take(self, view: memoryview, size: int) -> int:
        """Handle the complete wire frames in `view[:size]`, as far as this turn allows. Return the bytes consumed."""
        receiver = self._receiver
        writer = self._writer
        frames_left = self._limits.turn_frames_max
        offset = 0
        self.must_yield = False
        try:
            while size - offset >= PREFIX_BYTES and not receiver.closed:
                mark, length, crc = unpack_prefix(view, offset)
                if mark != MARK or length > self._bytes_max:
                    raise self._prefix_error(mark, length)
                end = offset + PREFIX_BYTES + length
                # With `must_yield`, stop reading even if this wire frame is incomplete, or uvloop reads up to 8 MB more.
                if size < end and not self.must_yield:
                    break
                if self.must_yield or not frames_left or offset >= self._limits.turn_bytes:
                    self._end_turn()
                    break
                # The hot path makes no call here: a peer that none of these tests concerns is never held back.
                if (self.owed or self._is_limited or not receiver.writable) and self._holds_back():
                    break
                payload = view[end - length : end]
                if crc32(payload) != crc:
                    raise ProtocolError("a frame fails its CRC")
                frames_left -= 1
                offset = end
                writer.batches_responses = end < size
                receiver.receive(payload)
        except (ProtocolError, VersionMismatch) as error:
            receiver.fail(error)
        writer.batches_responses = False
        if writer.batch:
            writer.flush()
        return offset

    def _prefix_error(self, mark: int, length: int) -> TrilogueError:
        if mark != MARK:
            return wrong_mark(mark, self._receiver.peer)
        return ProtocolError(f"a frame of {length} bytes: {self._bytes_max} at most")

    # ------------------------------------------------------------------ turns and back-pressure

    def _end_turn(self) -> None:
        self._is_behind = True
        self._loop.call_soon(self._resume_frames)

    def _holds_back(self) -> bool:
        """Return whether back-pressure delays the peer's next wire frame, and set `_is_held` if so."""
        receiver = self._receiver
        if not self._may_hold_back:
            return False
        if receiver.writable and self.owed < receiver.answers_max:
            if not self._is_limited:
                return False
            if not (wait_s := receiver.rate_limit_wait_s()):
                self.must_yield = True  # charge this wire frame to the peer's rate limits before handling the next
                return False
            self._loop.call_later(wait_s + 0.001, self._resume_frames)
        self._is_behind = True
        self._is_held = True
        self._counts.held_back += 1
        return True

    def owes(self, answers: int) -> None:
        """Add `answers` (may be negative) to the number of responses that this side still owes the peer (*back-pressure*)."""
        self.owed += answers
        if answers < 0 and self._is_held and self.owed == self._receiver.answers_max - 1:
            self.release()

    def release(self) -> None:
        """Look at the wire frames that are held back again, because the reason may be gone."""
        if self._is_held:
            self._loop.call_soon(self._resume_frames)

    def _resume_frames(self) -> None:
        self._is_behind = False
        self._is_held = False
        if not self._receiver.closed:
            self._take_buffered()
            self._update_reading()

    def set_paused(self, is_paused: bool) -> None:
        """Stop or resume reading the socket. The wire frames that have already arrived are still handled."""
        self._is_paused = is_paused
        self._update_reading()

    def take_was_delayed(self) -> bool:
        """Return whether reading has been stopped at any time since the last call."""
        was_delayed = self._was_delayed
        self._was_delayed = self._is_paused or self._is_behind
        return was_delayed

    def _update_reading(self) -> None:
        is_stopped = self._is_paused or self._is_behind
        self._was_delayed |= is_stopped
        if not self._receiver.closed:
            self._stream.set_reading(not is_stopped)
