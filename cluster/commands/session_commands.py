"""`trilogue send`, `tail`, `trim` and `erase`: the commands that work on the messages of one session.

A message is printed on one line, whatever its body contains. A timeout error states that the message may have been stored, why
there was no ack, and what to do.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import getpass
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import TrilogueError, Unavailable, Unsent, UsageError
from trilogue.actors.protocol.ids import check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Ack, Message
from trilogue.cluster.locate import LocatedSystem, check_system_responds, client_of
from trilogue.cluster.terminal import json_text, shell_command_line

if TYPE_CHECKING:
    from trilogue.client import Client

LAST_DEFAULT: Final = 10
PAGE_MESSAGES: Final = 1_000
TIMEOUT_S_MIN, TIMEOUT_S_MAX = 0.001, 86_400


def read_standard_input() -> bytes:
    """Return all of standard input, unchanged. Raises `UsageError` if it is empty or too large for one message."""
    most = DEFAULT_LIMITS.body_bytes_max
    if sys.stdin is not None and sys.stdin.isatty():
        print("trilogue: type the message, then press Ctrl-D", file=sys.stderr)
    body = sys.stdin.buffer.read(most + 1) if sys.stdin is not None else b""
    if not body:  # The command before the pipe has probably failed.
        raise UsageError("- reads the message from standard input, which is empty: nothing was sent")
    if len(body) > most:
        raise UsageError(f"standard input has more than {most:,} bytes, the limit of one message: nothing was sent")
    return body


async def send(
    known: LocatedSystem, session: str, text: str | bytes, sender: str | None, outbox: Path | None, timeout_s: float
) -> Ack:
    """Send `text` and wait for the ack. Raises `Unavailable` after `timeout_s`; the message may still have been stored."""
    check_session(session)
    if not TIMEOUT_S_MIN <= timeout_s <= TIMEOUT_S_MAX:
        raise UsageError(f"--timeout {timeout_s:g}: must be between {TIMEOUT_S_MIN:g} and {TIMEOUT_S_MAX:,} seconds")
    if outbox is None:
        await check_system_responds(known)
    rights = known.trust.rights
    client = known.client(
        sender=sender if sender is not None else rights.name if rights is not None else _user(),
        outbox=outbox,
        connect_timeout_s=timeout_s,
        close_timeout_s=DEFAULT_LIMITS.command_close_ms / 1000,
    )
    body = text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text
    ack, late = None, ""
    with contextlib.suppress(Unsent):  # The `Unavailable` below reports the unsent message.
        async with client:
            try:
                async with asyncio.timeout(timeout_s):
                    ack = await client.send(session, body)
            except TimeoutError:
                why = await _why(known, session)
                late = f"no ack within {timeout_s:g} s, the message may have been stored ({why})"
    if ack is None:
        raise Unavailable(f"{late}; {without_ack(known, session, outbox)}")
    return ack


def without_ack(known: LocatedSystem, session: str, outbox: Path | None) -> str:
    """Return advice for a message that may or may not have been stored."""
    data = ("--data", known.run.data) if known.run is not None else ("--address", known.addresses[0])
    if outbox is not None:
        return f"it is kept in {outbox}: the next `{shell_command_line('send', *data, '--outbox', outbox)} …` delivers it exactly once"
    return f"check with `{shell_command_line('tail', *data, session)}` before you send it again"


async def _why(known: LocatedSystem, session: str) -> str:
    """Explain from the system's status why the session's partition does not respond."""
    from trilogue.cluster.status import gather

    try:
        status = await gather(known)
    except TrilogueError as error:
        return str(error)
    if not status["partitions"]:
        return "no SessionActor responds"
    partition = partition_of(session, len(status["partitions"]))
    about = status["partitions"][partition]
    silent = [store for store in about["stores"] if store in status["missing"]]
    why = f"{', '.join(silent)} does not respond" if silent else about["state"]
    return f"partition {partition}: {why}"


async def tail(
    known: LocatedSystem, session: str, after: int | None, limit: int | None, *, follow: bool, as_json: bool
) -> None:
    """Print up to `limit` messages after seq `after`, or the newest ones if it is None. With `follow`, keep printing new
    ones."""
    from trilogue.client.connection.queries import LIMIT_MAX, SEQ_MAX

    check_session(session)
    if after is None and limit is not None and limit > LIMIT_MAX:
        raise UsageError(f"--limit {limit}: at most {LIMIT_MAX:,} messages, unless you pass --after")
    if after is not None and not 0 <= after <= SEQ_MAX:
        raise UsageError(f"--after {after}: must be a seq, or 0 for the beginning")
    show = print_json if as_json else print_line
    left = sys.maxsize if limit is None else limit
    async with client_of(known) as client:
        if after is None:
            # With `follow`, existing messages count toward the limit too.
            page, after = await _newest(client, session, limit if limit is not None else LAST_DEFAULT)
            for message in page:
                show(message)
            left -= len(page)
        else:
            while left and (page := await client.history(session, after=after, limit=min(left, PAGE_MESSAGES))):
                for message in page:
                    show(message)
                after, left = page[-1].seq, left - len(page)
        sys.stdout.flush()
        if not follow or not left:
            return
        async with client.subscribe(session, after=after) as messages:
            async for message in messages:
                show(message)
                sys.stdout.flush()
                left -= 1
                if not left:
                    return


async def _newest(client: Client, session: str, last: int) -> tuple[list[Message], int]:
    """Return the `last` newest messages and the last seq. Print a note on standard error if some of them were trimmed."""
    head = (await client.heads([session]))[session]
    page = await client.history(session, last=last)
    head = page[-1].seq if page else head
    if len(page) < min(last, head):
        first = page[0].seq if page else head + 1
        print(f"trilogue: {trimmed(session, first)}", file=sys.stderr)
    return page, head


async def trim(known: LocatedSystem, session: str, before: int) -> int:
    """Delete the session's messages below `before`, and return the first remaining seq. Raises the errors of `Client.trim`."""
    from trilogue.client.connection.queries import SEQ_MAX

    check_session(session)
    if not 0 < before <= SEQ_MAX:
        raise UsageError(f"--before {before}: must be between 1 and the last seq + 1")
    async with client_of(known) as client:
        try:
            return await client.trim(session, before=before)
        except Unavailable as error:
            raise Unavailable(f"{error} (the trim may have been applied, and is safe to repeat)") from None


async def erase(known: LocatedSystem, session: str, seq: int) -> None:
    """Erase one message. Raises the errors of `Client.erase`."""
    rights = known.trust.rights
    async with client_of(known) as client:
        await client.erase(session, seq, sender=rights.name if rights is not None else _user())


def trimmed(session: str, first: int) -> str:
    """Describe which messages were deleted, given that the session now begins at seq `first`."""
    name = printable(session.encode())
    if first == 1:
        return f"{name} begins with message 1: nothing is gone"
    gone = "message 1 is" if first == 2 else f"messages 1 to {first - 1} are"
    return f"{name} begins with message {first} now: {gone} gone"


def _user() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError):
        return "cli"


def print_line(message: Message) -> None:
    """Print seq, time, sender and text on one line."""
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(message.stored_at_us / 1_000_000))
    mark = f"({message.edit}) " if message.edit else ""
    print(f"{message.seq:>6}  {when}  {printable(message.sender.encode())}  {mark}{printable(message.body)}")


def print_json(message: Message) -> None:
    """Print the message as one line of JSON. A body that is not UTF-8 goes in `body_base64` instead of `text`."""
    value: dict[str, Any] = message._asdict()
    body = value.pop("body")
    try:
        value["text"] = body.decode()
    except UnicodeDecodeError:
        value["body_base64"] = base64.b64encode(body).decode()
    print(json_text(value))


def printable(body: bytes) -> str:
    """Return the body as one line, with invalid UTF-8 and terminal control characters escaped."""
    return printable_text(body.decode("utf-8", "backslashreplace"))
