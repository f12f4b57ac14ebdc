"""What `calls`, `handlers retry` and `handlers status` share for failed calls: options, text, and the confirmation."""

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.cli.commands.options import option, time_option
from trilogue.cli.commands.output import PROBLEMS_SHOWN, confirms, print_lines, print_table
from trilogue.cli.commands.sessions import local_time
from trilogue.cluster.terminal import shell_command_line, size
from trilogue.commits.calls.continuations import Choice

if TYPE_CHECKING:
    from trilogue.durable.management.group_status import FailedCounts, FailedKind, ParkedSession
    from trilogue.durable.management.resuming import LeftOutCounts

MESSAGE_CHARACTERS_SHOWN_MAX: Final = 80
_CONSEQUENCES: Final = {
    Choice.ANYWAY: "each goes on from its recorded work, even if that has been undone or was based on other values",
    Choice.AFRESH: "each runs from its first line under a new key, and repeats its finished steps",
}

ClassName = Annotated[str | None, option("CLASS", "Only failed calls of this class.", "--class")]
Method = Annotated[str | None, option("NAME", "Only calls of this method.", "--method")]
ErrorType = Annotated[str | None, option("NAME", "Only failed calls whose error has this class, such as KeyError.")]
Since = Annotated[Any, time_option("Only calls that have failed since this age, such as 10m, or this date or time.")]
Until = Annotated[Any, time_option("Only calls that have failed before this age, date or time.")]


class CallOptions(NamedTuple):
    class_name: str | None
    method: str | None
    error_type: str | None
    since: datetime | timedelta | None
    until: datetime | timedelta | None

    def options(self) -> dict[str, str]:
        """Return the options of `handlers retry` that select the same calls."""
        values = zip(("--class", "--method", "--error-type", "--since", "--until"), self, strict=True)
        return {name: _as_typed(value) for name, value in values if value is not None}


class Confirmation(NamedTuple):
    is_given: bool
    is_quiet: bool  # A script may parse both streams as one.

    def ask(
        self, many: str, lines: Sequence[str], choice: Choice | None, verb: tuple[str, str] = ("Resume", "resumed")
    ) -> None:
        """Show the lines and what the choice means, and return only if the user agrees."""
        if not (self.is_given and self.is_quiet):
            print_lines(*lines, *([] if choice is None else [_CONSEQUENCES[choice]]), stderr=True)
        if not self.is_given and not confirms(f"{verb[0]} {many}?"):
            raise Unavailable(f"nothing was {verb[1]}")


def _as_typed(value: object) -> str:
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}".rstrip("0").rstrip(".") + "s"
    return value.isoformat() if isinstance(value, datetime) else str(value)


def need_failed_status(options: Sequence[str], status: str | None) -> None:
    if options and status != "failed":
        raise UsageError(f"{options[0]} selects among failed calls: add --status failed")


def print_failed_calls(report: dict[str, Any], selection: CallOptions, named: Sequence[object], actor: str | None) -> None:
    """Print the report of `calls --status failed`, and the commands that resume what it selects, of `actor` or of all."""
    from trilogue.durable.management.resuming import Included, left_out_counts

    def row(one: dict[str, Any]) -> tuple[bool, list[object]]:
        marks = ", ".join(word for word in ("closed", "refusal") if one[f"is_{word}"])
        failure = local_time(1000 * one["failed_ms"]), one["error_type"], _shortened(one["error"]), marks
        return True, [one["class"], one["id"], one["seq"], one["method"], *failure]

    print_table(("class", "id", "seq", "method", "failed", "error", "message", "note"), map(row, report["calls"]))
    if report["more"]:
        print_lines("more calls match: raise --limit")
    words = [word for pair in selection.options().items() for word in pair]
    included = Included(refusals=selection.error_type is not None)
    omissions = [included.omission(one["is_closed"], one["is_refusal"]) for one in report["calls"]]
    wanted = [one for one, omission in zip(report["calls"], omissions, strict=True) if omission is None]
    for group in sorted({one["group"] for one in wanted}):
        retry = shell_command_line("handlers", "retry", *named, "--status", "failed", *words, names=[actor or group])
        print_lines(f"to resume all that match in {actor or group}, deploy the fix and run `{retry}`")
    if text := left_out_text(left_out_counts(omissions)):
        print_lines(f"of the calls above, `trilogue handlers retry` leaves out {text}")
    if first := next((one for one in wanted if one["seq"]), None):
        names = [f"{first['class']}/{first['id']}"]
        print_lines(f"to resume one: `{shell_command_line('handlers', 'retry', *named, '--seq', first['seq'], names=names)}`")


def left_out_text(counts: LeftOutCounts) -> str:
    """Say which failed calls are left out, and how to select them. Return "" if none is."""
    from trilogue.durable.management.resuming import left_out_in_words

    return left_out_in_words(counts, "--include-closed", "--include-refusals")


def counts_in_words(group: str, counts: FailedCounts | None, named: Sequence[object]) -> list[tuple[str, str | None]]:
    lines = _kinds_with_advice(group, counts, named)
    if counts is not None and "bytes" in counts:
        kept = f"{'' if counts['exact'] else 'at least '}{size(counts['bytes'])}"
        discard = shell_command_line("handlers", "discard", *named, names=(group,))
        lines.append((f"  kept    {kept} of failed calls; `{discard}` frees that", None))
    return lines


def _kinds_with_advice(group: str, counts: FailedCounts | None, named: Sequence[object]) -> list[tuple[str, str | None]]:
    calls = shell_command_line("calls", *named, "--status", "failed")
    if counts is None:
        return [(f"  failed  could not be counted in time; `{calls}` waits longer", None)]
    kinds = counts["kinds"]
    if not kinds and "closed" not in counts:
        return [] if counts["exact"] else [(f"  failed  none among the newest that are kept; `{calls}` checks all", None)]
    lines = [(f"  failed  {_kind_in_words(one)}", None if one["refusal"] else "yellow") for one in kinds[:PROBLEMS_SHOWN]]
    if kinds[PROBLEMS_SHOWN:]:
        lines.append((f"  failed  {counted(len(kinds) - PROBLEMS_SHOWN, 'more kind')}: --json lists them", None))
    if "closed" in counts:
        lines.append((f"  closed  {'' if counts['exact'] else 'at least '}{counted(counts['closed'], 'failed call')}", None))
    if not counts["errors"]:
        return [*lines, (f"          `{calls}` lists them", None)]
    first = kinds[0]
    options = "--class", first["class"], "--method", first["method"], "--error-type", first["error_type"]
    retry = shell_command_line("handlers", "retry", *named, "--status", "failed", *options, names=(group,))
    return [*lines, (f"          `{calls}` lists them; to resume the first kind, `{retry}`", None)]


def kinds_in_words(kinds: Sequence[FailedKind]) -> list[str]:
    lines = [f"  {_kind_in_words(one)}" for one in kinds[:PROBLEMS_SHOWN]]
    if rest := kinds[PROBLEMS_SHOWN:]:
        lines.append(f"  {counted(sum(one['count'] for one in rest), 'call')} of {counted(len(rest), 'more kind')}")
    return lines


def confirm_resuming(
    kinds: Sequence[FailedKind], made_by_actors: int, left_out: LeftOutCounts, choice: Choice | None, confirmation: Confirmation
) -> None:
    many = counted(sum(one["count"] for one in kinds), "failed call")
    lines = [f"{many} to resume:", *kinds_in_words(kinds)]
    if made_by_actors:
        lines.append(f"other actors have made {made_by_actors:,} of them, and their methods may already have handled the error")
    if not confirmation.is_given and (text := left_out_text(left_out)):  # The report has them too.
        lines.append(f"this leaves out {text}")
    confirmation.ask(many, lines, choice)


def confirm_choice(parked: Sequence[ParkedSession], choice: Choice, confirmation: Confirmation) -> None:
    many = counted(len(parked), "parked call")
    lines = [f"{many} to resume:"]
    lines += [f"  {one['session']}: {_doubt_in(one['reason'])}" for one in parked[:PROBLEMS_SHOWN]]
    if rest := parked[PROBLEMS_SHOWN:]:
        lines.append(f"  {len(rest):,} more: `trilogue calls --status parked` lists them")
    confirmation.ask(many, lines, choice)


def resumed_in_words(
    resumed: Sequence[dict[str, Any]], refused: Sequence[dict[str, Any]], left_out: LeftOutCounts
) -> list[str]:
    if len(resumed) == 1:
        lines = [f"{_call_in_words(resumed[0])} continues as call {resumed[0]['new_seq']}"]
    elif resumed:
        lines = [f"{len(resumed):,} calls are resumed, and each runs when its actor is free"]
    else:
        lines = [] if refused or any(left_out.values()) else ["no failed call matches"]
    lines += [f"{_call_in_words(one)} cannot be resumed: {one['reason']}" for one in refused[:PROBLEMS_SHOWN]]
    if refused[PROBLEMS_SHOWN:]:
        lines.append(f"{len(refused) - PROBLEMS_SHOWN:,} more cannot be resumed: --json lists them")
    if text := left_out_text(left_out):
        lines.append(f"left out: {text}")
    return lines


def _doubt_in(reason: str) -> str:
    """Return why a call asks for a choice, without the traceback and the advice."""
    from trilogue.durable.management.timeline.building import cause_in

    return cause_in(reason).partition("\n")[0]


def _call_in_words(call: dict[str, Any]) -> str:
    return f"call {call['seq']} to {call['session']}" if call["seq"] else f"a scheduled call to {call['session']}"


def _kind_in_words(kind: FailedKind) -> str:
    many = f"{'' if kind['exact'] else 'at least '}{counted(kind['count'], 'call')}"
    how = "refused with" if kind["refusal"] else "with"
    newest = f"last at {local_time(1000 * kind['failed_ms'])}" + (f": {_shortened(kind['error'])}" if kind["error"] else "")
    return f"{many} of {kind['class']}.{kind['method']} {how} {kind['error_type']}, {newest}"


def _shortened(message: str) -> str:
    return message if len(message) <= MESSAGE_CHARACTERS_SHOWN_MAX else message[: MESSAGE_CHARACTERS_SHOWN_MAX - 1] + "…"
