"""The list of commands in `trilogue --help`, in sections by task."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

SECTIONS: Final = {
    "Run a system": ("dev", "up", "down", "gateway"),
    "Durable actors": ("call", "result", "state", "timeline", "calls", "classes", "handlers"),
    "Messages": ("send", "send-batch", "tail", "sessions"),
    "Monitor and measure": ("status", "top", "logs", "metrics", "doctor", "bench"),
    "Copy, check and recover data": ("export", "import", "backup", "restore", "verify", "rescue"),
    "Delete data": ("trim", "erase", "delete", "forget"),
    "Machines and access": ("node", "nodes", "drain", "certs", "tokens"),
}
OTHERS: Final = "Other commands"  # Those that other packages add.


class SectionedGroup(TyperGroup):
    # The types of the arguments come from Click or from Typer's copy of it, depending on the version.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        shown = {name: command for name, command in self.commands.items() if not command.hidden}
        name_width = max(map(len, shown))
        help_width = formatter.width - name_width - 6
        rows = {name: (name.ljust(name_width), command.get_short_help_str(help_width)) for name, command in shown.items()}
        for title, names in {**SECTIONS, OTHERS: tuple(shown)}.items():
            if section := [rows.pop(name) for name in names if name in rows]:
                with formatter.section(title):
                    formatter.write_dl(section)
