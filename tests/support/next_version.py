"""A simulated next version of trilogue: the current files, patched as a later release might change them.

It adds a field to every object passed through Ray, sends extra data to peers of its own version, and also supports the current
wire version. A process runs it if its directory is first in PYTHONPATH.
"""

import os
import shutil
from pathlib import Path

import releases
import trilogue
from trilogue.actors.net.handshake import OLDEST, VERSION

NEXT = VERSION + 1
FIELD = '    phase: str = "full"\n'
SHOWN = '"version": VERSION, "phase": [self._config.phase, self._limits.phase_ms],'

CHANGES = (
    ("actors/net/handshake.py", f"\nVERSION: Final = {VERSION}\n", f"\nVERSION: Final = {NEXT}\n"),
    # Objects passed through Ray.
    ("actors/config.py", "    credentials: Credentials = NOBODY\n", f"    credentials: Credentials = NOBODY\n{FIELD}"),
    ("actors/config.py", "    keep_bytes: int = 0\n", f"    keep_bytes: int = 0\n{FIELD}"),
    ("actors/protocol/limits.py", "    writer_ping_ms: int", "    phase_ms: int = 7\n    writer_ping_ms: int"),
    ("cluster/files.py", "    credentials: Credentials = NOBODY\n", f"    credentials: Credentials = NOBODY\n{FIELD}"),
    ("cluster/files.py", "    later: Mapping[str, Any] =", f"{FIELD}    later: Mapping[str, Any] ="),
    ("actors/store/actor.py", '"version": VERSION,', SHOWN),
    ("actors/session/actor.py", '"version": VERSION,', SHOWN),
    ("cluster/control/state.py", "        url=server,\n", "        url=server,\n        phase='new',\n"),
    # A new message from a SessionActor to a client.
    ("wire/to_clients.py", "class Changed(", "class Phase(Message, tag=18):\n    phase: str\n\n\nclass Changed("),
    (
        "actors/session/actor.py",
        "self._log.copies, body_bytes_max))\n",
        "self._log.copies, body_bytes_max))\n"
        f"            if connection.version >= {NEXT}:\n                connection.send(wire.Phase('full'))\n",
    ),
    (
        "client/connection/links.py",
        "            case wire.AwaitAgain():\n",
        "            case wire.Phase(phase):\n                assert phase == 'full'\n            case wire.AwaitAgain():\n",
    ),
    # A message from a SessionActor to a store, which replaces one with fewer fields.
    ("wire/to_stores.py", "class Inspect(", "class Pulse(Heartbeat, tag=44):\n    phase: str = 'full'\n\n\nclass Inspect("),
    (
        "actors/replication/replicated_log.py",
        "send(wire.Heartbeat(",
        f"send((wire.Pulse if links[key].version >= {NEXT} else wire.Heartbeat)(",
    ),
)


def install_today(directory: Path) -> None:
    """Install the current version into `directory`, replacing its contents."""
    staged = directory / "staged"  # A process that starts meanwhile must not import from, or write to, half a copy.
    # The bytecode stays valid, because the copy keeps the files' times. Another process may be writing a temporary file of it.
    shutil.copytree(Path(trilogue.__file__).parent, staged, ignore=shutil.ignore_patterns("*.pyc.*"))
    releases.uninstall(directory)
    staged.rename(directory / "trilogue")


def install(directory: Path, *, alone: bool = False) -> Path:
    """Install the next version into `directory` and return it. With `alone`, it drops support for the current wire version."""
    install_today(directory)
    drop_support = [("actors/net/handshake.py", f"\nOLDEST: Final = {OLDEST}\n", f"\nOLDEST: Final = {NEXT}\n")] * alone
    for name, old, new in (*CHANGES, *drop_support):
        path = directory / "trilogue" / name
        text = path.read_text()
        assert text.count(old) == 1, f"{name} has changed: update its patch in CHANGES ({old!r})"
        path.write_text(text.replace(old, new))
    return directory


def environment(code: Path | None) -> dict[str, str]:
    """Return the environment for a process that runs the version in `code`, or the current version if `code` is None."""
    path = filter(None, [str(code or ""), os.environ.get("PYTHONPATH")])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path)}
