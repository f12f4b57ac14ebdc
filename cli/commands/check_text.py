"""The output of `trilogue handlers check`."""

from collections.abc import Sequence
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
    for one in report.reasons[:PROBLEMS_SHOWN]:
        sessions = [*islice(one.calls, SESSIONS_SHOWN_MAX)]
        more = f" and {len(one.calls) - len(sessions):,} more" if len(one.calls) > len(sessions) else ""
        lines += ["", f"reason {one.id}, {counted(len(one.calls), 'call')}: {one.text}", f"  {', '.join(sessions)}{more}"]
        lines += [f"  | {line}" for line in one.calls[sessions[0]].split("\n")]
        accept = shell_command_line("handlers", "check", *arguments, "--anyway", one.id)
        lines.append(f"  change the code, or accept this with `{accept}`" if one.needs_choice else "  change the code")
    if rest := report.reasons[PROBLEMS_SHOWN:]:
        lines += ["", f"{counted(len(rest), 'more reason')}: --json lists them"]
    return lines
