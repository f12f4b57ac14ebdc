"""The `ray` command as `trilogue node` runs it. The process exits when its standard input is closed.

So it ends with `trilogue node`, even after `kill -9`. Ray's servers then end with it, because of `--block`.
"""

import argparse
import asyncio
import os
import sys
import threading
from importlib import import_module
from pathlib import Path

from trilogue.cluster.on_ray.ray_start import failure_of, with_chosen_agent_ports


def _exit_with_parent(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--reason-fd", type=int, default=2)
    parser.add_argument("--watch", type=Path, nargs=2)
    start = sys.argv.index("start")
    options = parser.parse_args(sys.argv[1:start])
    del sys.argv[1:start]
    pipe = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    threading.Thread(target=_exit_with_parent, args=(pipe,), daemon=True).start()
    command_line = import_module("ray.scripts.scripts")
    if options.watch:
        from trilogue.cluster.on_ray.head_guards import watch_tables

        threading.Thread(target=asyncio.run, args=(watch_tables(*options.watch),), daemon=True).start()
    try:
        with with_chosen_agent_ports():
            command_line.cli(standalone_mode=False)
    except Exception as error:
        failure = failure_of(error)
        os.write(options.reason_fd, f"{failure.code} {failure.reason}\n".encode(errors="replace"))
        sys.exit(failure.code)


if __name__ == "__main__":
    main()
