"""The output of `trilogue handlers check`."""

from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Final

from trilogue.actors.protocol.errors import counted
from trilogue.cli.commands.output import PROBLEMS_SHOWN
from trilogue.cluster.terminal import shell_command_line
from trilogue.durable.management.deploy_check import CheckReport

SESSIONS_SHOWN_MAX: Final = 5


def check_in_words(group: str, report: CheckReport, arguments: Sequence[object]) -> list[str]:
    """Describe each reason with its first call. `arguments` are those that repeat the command."""
    parking = sum(len(one.calls) for one in report.reasons)
    accepted = f", {report.accepted:,} accepted" if report.accepted else ""
    lines = [f"{group}: {counted(report.tried, 'unfinished call')} tried{accepted}, {parking or 'none'} would park"]
    lines += _patches_in_words(report.patched)
    for one in report.reasons[:PROBLEMS_SHOWN]:
        lines += ["", f"reason {one.id}, {counted(len(one.calls), 'call')}: {one.text}", f"  {_first_of(one.calls)}"]
        lines += [f"  | {line}" for line in next(iter(one.calls.values())).split("\n")]
        accept = shell_command_line("handlers", "check", *arguments, "--anyway", one.id)
        lines.append(f"  change the code, or accept this with `{accept}`" if one.needs_choice else "  change the code")
    if rest := report.reasons[PROBLEMS_SHOWN:]:
        lines += ["", f"{counted(len(rest), 'more reason')}: --json lists them"]
    return lines


def _patches_in_words(patched: Mapping[str, Mapping[str, bool]]) -> list[str]:
    """Name the patches whose old branches are needed, and then the others."""
    needing = {name: [session for session, answer in answers.items() if not answer] for name, answers in patched.items()}
    needed = [(name, sessions) for name, sessions in needing.items() if sessions]
    lines = [
        f"patch {name!r}: keep its old branch for {counted(len(sessions), 'call')}: {_first_of(sessions)}"
        for name, sessions in needed[:PROBLEMS_SHOWN]
    ]
    if rest := needed[PROBLEMS_SHOWN:]:
        return [*lines, f"keep the old branches of {len(rest):,} more: --json lists them"]
    if unneeded := [repr(name) for name, sessions in needing.items() if not sessions]:
        return [*lines, f"no call needs the old branch of {_first_of(unneeded)}, or of any patch that is not named here"]
    return [*lines, "no call needs the old branch of any other patch"] if needed else []


def _first_of(names: Collection[str]) -> str:
    more = f" and {len(names) - SESSIONS_SHOWN_MAX:,} more" if len(names) > SESSIONS_SHOWN_MAX else ""
    return ", ".join(islice(names, SESSIONS_SHOWN_MAX)) + more
