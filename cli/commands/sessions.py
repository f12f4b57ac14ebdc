"""The commands that list sessions, and send, print and delete messages. A message or session is printed on one line."""

import codecs
import os
import sys
import time
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from trilogue.actors.printable import printable_text, text_or_base64
from trilogue.actors.protocol.errors import HistoryTrimmed, UsageError, counted
from trilogue.actors.protocol.format.headers import pack_headers
from trilogue.actors.protocol.messages import Message, SessionInfo
from trilogue.actors.protocol.provenance import shown_time_us
from trilogue.cli.commands import options
from trilogue.cli.commands.options import Address, Commands, Data, Json, Session, flag, option, seconds_option
from trilogue.cli.commands.output import end_with
from trilogue.cli.operations import messages
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import json_text, reporting_interruption, run, write_lines

app = Commands()


ExpectedSeq = Annotated[int | None, option("SEQ", "Change nothing unless this is the session's last seq.", min=0)]
Sender = Annotated[str | None, option("NAME", "The sender's name. Default: the token's name, or your user name.")]


@app.command(help="Send one message and wait until all its copies are stored. Exit code 1: the outcome may be unknown.")
def send(
    session: Session,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="The message; - reads it from standard input.")],
    sender: Sender = None,
    outbox: Annotated[
        Path | None,
        option("FILE", "Keep the message in FILE until acked; the next send with FILE retries it.", parser=options.named_path),
    ] = None,
    timeout: Annotated[float, seconds_option("How long to wait for the ack, such as 10 (seconds), 500ms or 2m.")] = 10.0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
    header: Annotated[list[str] | None, option("NAME=VALUE", "Attach a header to the message; repeat it for more.")] = None,
) -> None:
    headers = _headers_of(header or [])
    system = locate(address, data)
    with reporting_interruption("reading standard input", "nothing was sent"):
        body = options.read_standard_input() if text == "-" else text
    state = f"the message may have been stored; {messages.advice_without_ack(system, session, outbox)}"
    with reporting_interruption("waiting for the ack", state):
        ack = run(messages.send(system, session, body, sender, outbox, timeout, headers))
    where = f" on {ack.machines} machines" if ack.machines > 1 else ""
    summary = f"{ack.session} {ack.seq}: stored on {counted(ack.copies, 'store')}{where}"
    end_with(ack._asdict(), json, summary)


@app.command(help="Store several messages under consecutive seqs, all or none. Exit code 1: see the error for the outcome.")
def send_batch(
    session: Session,
    texts: Annotated[
        list[str], typer.Argument(metavar="TEXT...", help="The messages; - reads one per line of standard input.")
    ],
    expected_seq: ExpectedSeq = None,
    key: Annotated[str | None, option("KEY", "An idempotency key: a repeated command gets the same seqs.", "--key")] = None,
    header: Annotated[list[str] | None, option("NAME=VALUE", "Attach a header to each message; repeat it for more.")] = None,
    sender: Sender = None,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    system = locate(address, data)
    headers = _headers_of(header or [])
    if "-" in texts and len(texts) > 1:
        raise UsageError("- reads all messages from standard input, so it cannot be combined with others: nothing was sent")
    with reporting_interruption("reading standard input", "nothing was sent"):
        bodies = _lines_of(options.read_standard_input()) if texts == ["-"] else [*map(os.fsencode, texts)]
    state = f"the batch may have been stored; {messages.advice_for_batch(system, session, key)}"
    with reporting_interruption("waiting for the ack", state):
        first, *_ = acks = run(messages.send_batch(system, session, bodies, sender, expected_seq, key, headers))
    seqs = f"{first.seq} to {acks[-1].seq}" if len(acks) > 1 else first.seq
    outcome = "already stored" if first.duplicate else f"stored on {counted(first.copies, 'store')}"
    report = {"session": session, "first_seq": first.seq, "last_seq": acks[-1].seq, "duplicate": first.duplicate}
    end_with({**report, "copies": first.copies}, json, f"{session} {seqs}: {outcome}")


@app.command(help="List sessions in name order: first seq, last seq, when the last was stored, name.")
def sessions(
    pattern: Annotated[str, typer.Argument(metavar="[PATTERN]", help="A pattern such as 'chat-*', in quotes.")] = "*",
    prefix: Annotated[str, option("TEXT", "Only names that start with TEXT (literal, no wildcards).")] = "",
    after: Annotated[str, option("SESSION", "Start after this name.")] = "",
    limit: Annotated[int | None, option("N", "Print at most N sessions. Default: all.", min=1)] = None,
    json: Annotated[bool, flag("Print one JSON object per session.", "--json")] = False,
    address: Address = None,
    data: Data = None,
) -> None:

    def print_page(page: list[SessionInfo]) -> None:
        for one in page:
            when = "-" if one.last_stored_at_us is None else local_time(one.last_stored_at_us)
            line = f"{one.first_seq:>6}  {one.last_seq:>6}  {when:<19}  {one.session}"
            write_lines(json_text(one._asdict()) if json else line, flush=False)
        sys.stdout.flush()

    if sys.stdout.isatty() and not json:  # A script expects one line for each session.
        write_lines(f"{'first':>6}  {'last':>6}  {'last stored at':<19}  session")
    with reporting_interruption("listing sessions"):
        count = run(messages.sessions(locate(address, data), pattern, prefix, after, limit, print_page))
    if not count:
        write_lines("trilogue: no session matches", stderr=True)


@app.command(
    help="Print a session's messages: seq, time, sender, text. For a pattern, each line begins with the session. "
    "The time is when the message was stored, or when an imported message was originally sent."
)
def tail(
    session: Annotated[str, typer.Argument(metavar="SESSION", help="The session's id, or a pattern such as 'chat-*'.")],
    after: Annotated[int | None, option("SEQ", "Start after this seq. Default: print the newest messages.")] = None,
    limit: Annotated[
        int | None, option("N", "Print at most N messages. Default: 10, or all with --after or --since.", min=1)
    ] = None,
    follow: Annotated[bool, flag("Keep printing new messages.", "--follow", "-f")] = False,
    json: Annotated[bool, flag("Print one JSON object per message.", "--json")] = False,
    address: Address = None,
    data: Data = None,
    since: Annotated[
        Any, options.time_option("Start with what was stored since this age (10m), date or time (local by default).")
    ] = None,
    cursor: Annotated[str | None, option("CURSOR", "For a pattern: begin at start, now, or a cursor.", "--cursor")] = None,
    pattern: Annotated[
        bool | None,
        flag("How to read SESSION. Default: as a pattern if it has wildcards and names no session.", "--pattern/--literal"),
    ] = None,
) -> None:
    if (pattern or cursor is not None) and (pattern is False or after is not None):
        raise UsageError("--pattern and --cursor are for many sessions, and --literal and --after for one: choose one kind")

    def print_page(page: list[Message]) -> None:
        for message in page:
            (print_json if json else print_line)(message)
        sys.stdout.flush()

    def print_match(message: Message, cursor: str | None) -> None:
        if json:
            print_json(message, cursor=cursor)
        else:
            print_line(message, f"{message.session}  ")
        sys.stdout.flush()

    def print_empty() -> None:
        if not json:
            write_lines(f"trilogue: session {session!r} has no message", stderr=True)

    with reporting_interruption(f"waiting for messages of {session}"):
        system = locate(address, data)
        if pattern is None:
            pattern = cursor is not None or (after is None and run(messages.is_pattern(system, session)))
        if not pattern:
            on_trim = partial(_print_trim, session)
            run(
                messages.tail(
                    system, session, after, limit, print_page, on_trim, follow=follow, since=since, on_empty=print_empty
                )
            )
            return
    reader = messages.PatternTail(print_match, _print_gap)

    def advice() -> str:
        return reader.cursor and f"continue with --cursor {reader.cursor}"

    with reporting_interruption(f"waiting for messages of {session}", advice):
        run(reader.run(system, session, cursor, limit, follow=follow, since=since))
    if cursor is not None or since is not None:
        write_lines(f"trilogue: {advice()}", stderr=True)


def _print_trim(session: str, first: int) -> None:
    write_lines(f"trilogue: {describe_trim(session, first)}", stderr=True)


def _print_gap(error: HistoryTrimmed) -> None:
    for session, first in error.gone.items():
        _print_trim(session, first)


@app.command(help="Permanently delete a session's old messages; seqs are not reused. Exit code 1: the outcome may be unknown.")
def trim(
    session: Session,
    before: Annotated[int, option("SEQ", "Delete all messages below this seq; the last seq + 1 deletes every message.")],
    json: Json = False,
    address: Address = None,
    data: Data = None,
) -> None:
    with reporting_interruption("waiting for the response", "the trim may have been applied, and is safe to repeat"):
        first = run(messages.trim(locate(address, data), session, before))
    report = {"session": session, "before": before, "first_available": first}
    end_with(report, json, describe_trim(session, first))


@app.command(help="Permanently erase one message from the disks; its seq remains. Exit code 1: the outcome may be unknown.")
def erase(
    session: Session,
    seq: Annotated[int, typer.Argument(metavar="SEQ", help="The message's seq.", min=1)],
    json: Json = False,
    address: Address = None,
    data: Data = None,
) -> None:
    state = "the message may have been erased, and the command is safe to repeat"
    with reporting_interruption("waiting for the response", state):
        run(messages.erase(locate(address, data), session, seq))
    summary = f"message {seq} is erased. It is removed from the disks within ten minutes: `trilogue logs` shows when"
    end_with({"session": session, "seq": seq}, json, summary)


@app.command(help="Permanently delete a session that has no state: see `forget`. Exit code 1: the outcome may be unknown.")
def delete(
    session: Session, expected_seq: ExpectedSeq = None, json: Json = False, address: Address = None, data: Data = None
) -> None:
    with reporting_interruption("waiting for the response", "the session may have been deleted"):
        existed = run(messages.delete(locate(address, data), session, expected_seq))
    done = "is deleted. It is removed from the disks within ten minutes: `trilogue logs` shows when"
    summary = f"session {session!r} {done if existed else 'is already deleted'}"
    end_with({"session": session, "deleted": existed}, json, summary)


@app.command(help="Permanently delete a session's messages, states, timers and results. Exit code 1: repeat it to finish.")
def forget(session: Session, json: Json = False, address: Address = None, data: Data = None) -> None:
    with reporting_interruption("forgetting the session", "it may be partly forgotten and paused: repeat the command"):
        last_seq = run(messages.forget(locate(address, data), session))
    done = f"is forgotten up to seq {last_seq}. It is removed from the disks within ten minutes: `trilogue logs` shows when"
    end_with({"session": session, "last_seq": last_seq}, json, f"session {session!r} {done}")


def _headers_of(texts: list[str]) -> dict[str, str]:
    """Parse the values of --header. Raises `UsageError`."""
    headers = options.by_name("--header", texts, "NAME=VALUE", "lang=en")
    pack_headers(headers)
    return headers


def _lines_of(text: bytes) -> list[bytes]:
    """Split standard input into one body per line, without a BOM and line ends. Raises `UsageError`."""
    if text.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UsageError("standard input is UTF-16: convert it to UTF-8; nothing was sent")
    lines = [line.removesuffix(b"\r") for line in text.removeprefix(codecs.BOM_UTF8).rstrip(b"\r\n").split(b"\n")]
    if b"" in lines:
        raise UsageError(f"line {lines.index(b'') + 1} of standard input is empty: remove it; nothing was sent")
    return lines


def describe_trim(session: str, first: int) -> str:
    if first == 1:
        return f"{session} begins with message 1: nothing is gone"
    gone = "message 1 is" if first == 2 else f"messages 1 to {first - 1} are"
    return f"{session} begins with message {first} now: {gone} gone"


def local_time(time_us: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time_us / 1_000_000))


def print_line(message: Message, prefix: str = "") -> None:
    when = local_time(shown_time_us(message))
    mark = f"({message.edit}) " if message.edit else ""
    if headers := message.headers:
        mark += f"{headers!r} "
    write_lines(f"{prefix}{message.seq:>6}  {when}  {message.sender}  {mark}{_text_of(message)}", flush=False)


def _text_of(message: Message) -> str:
    if "/" in message.session and not message.body[:1].isascii():  # The message may be a call to a durable actor.
        from trilogue.commits.calls.readable import call_text, continuation_text

        if (text := call_text(message.body)) is not None:
            return f"{text} {continuation_text(message)}".rstrip()
    return printable(message.body)


def print_json(message: Message, **more: object) -> None:
    """Print the message as one line of JSON. A body that is not UTF-8 goes in `body_base64` instead of `text`."""
    value: dict[str, Any] = message._asdict()
    body = value.pop("body")
    if headers := message.headers:
        value["headers"] = headers
    write_lines(json_text(value | text_or_base64(body, "body_base64") | more), flush=False)


def printable(body: bytes) -> str:
    return printable_text(body.decode("utf-8", "backslashreplace"))
