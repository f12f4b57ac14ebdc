"""The `ray` command as `trilogue node` runs it. The process exits when its standard input is closed.

So it ends with `trilogue node`, even after `kill -9`. Ray's servers then end with it, because of `--block`.
"""

from __future__ import annotations

import os
import threading
from importlib import import_module

from trilogue.cluster.on_ray.ray_start import with_chosen_agent_ports


def _exit_with_parent(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(1)


def main() -> None:
    pipe = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    threading.Thread(target=_exit_with_parent, args=(pipe,), daemon=True).start()
    command_line = import_module("ray.scripts.scripts")
    with with_chosen_agent_ports():
        command_line.main()


if __name__ == "__main__":
    main()
