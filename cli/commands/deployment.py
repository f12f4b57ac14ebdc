"""`trilogue certs`, `node`, `nodes` and `drain`."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from trilogue.actors.protocol.errors import counted
from trilogue.cli.commands import options
from trilogue.cli.commands.options import Address, Commands, Data, Json, named_path
from trilogue.cli.commands.output import end_with, print_table, step_progress
from trilogue.cli.operations.nodes import MachineStatus, drain_machine, machines_of
from trilogue.client.paths import absolute_data_path
from trilogue.cluster.file_owners import refuse_root
from trilogue.cluster.running.locate import locate
from trilogue.cluster.running.status import gather
from trilogue.cluster.terminal import reporting_interruption, run, shell_command_line, shell_word, write_lines

app = Commands()


@app.command(help="Issue or renew the TLS certificate of the system or of a client. Creates a private CA if needed.")
def certs(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory for the certificates.", parser=named_path)],
    client: Annotated[str | None, options.option("NAME", "Issue a certificate for this client, for `up --mutual`.")] = None,
    days: Annotated[int, options.days_option("Validity, such as 90 (days), 2w or 1y.", least=1, most=3_650)] = 365,
    json: Json = False,
) -> None:
    from trilogue.cli.operations.certs import issue_and_compare

    made, changed = issue_and_compare(directory.absolute(), client, days)
    up = shell_command_line("up", "--tls", made)
    use = f"TRILOGUE_TLS_DIR={shell_word(made)}" if client else f"copy it to each machine, then start with `{up}`"
    if changed:
        use = f"copy {' and '.join(changed)} to {'the client' if client else 'each machine'}; nothing needs a restart"
    summary = f"{made} is valid for {counted(days, 'day')}: {use}"
    end_with({"directory": str(made), "days": days}, json, summary)


@app.command(
    help="""Run this machine's Ray node until it is stopped, so that a system survives the loss of any one machine.

    Run the same command on every machine. Then start the system once, with `trilogue up --ray-address`.
    """
)
def node(
    head: Annotated[str, options.option("HOST[:PORT]", "The address of the machine that runs Ray's head. Default port: 6379.")],
    data: Annotated[Path, options.option("DIR", "The system's data directory, which need not exist yet.", parser=named_path)],
    ray_options: Annotated[
        list[str] | None, typer.Argument(metavar="[-- OPTION...]", help="Further options for `ray start`, such as --labels.")
    ] = None,
) -> None:
    from trilogue.cluster.on_ray.node import run_node

    refuse_root(absolute_data_path(data))
    refuse_root(Path.home() / ".ray", "tables-*")
    with contextlib.suppress(KeyboardInterrupt):
        run_node(head, absolute_data_path(data), ray_options or (), lambda text: write_lines(f"trilogue: {text}", stderr=True))


@app.command(help="List the system's machines, with the processes and copies on each.")
def nodes(address: Address = None, data: Data = None, json: Json = False) -> None:
    with reporting_interruption("querying the actors' locations"):
        machines = machines_of(run(gather(locate(address, data))))
    headers = "machine", "state", "serves", "copies of", "quorum", "actors"
    end_with({"machines": machines}, json, lambda _: print_table(headers, map(_machine_row, machines)))


def _machine_row(one: MachineStatus) -> tuple[bool, Sequence[object]]:
    counts = (len(one["partitions"]), "partition"), (one["copies"], "partition"), (one["votes"], "vote")
    actors = " ".join(one["actors"]) + (f"; missing: {' '.join(one['missing'])}" if one["missing"] else "")
    cells = [counted(count, noun) if count else "" for count, noun in counts]
    return one["state"] == "in use", (one["machine"], one["state"], *cells, actors)


@app.command(help="Move everything off a machine while the system runs, and wait until done. Exit code 1: not empty yet.")
def drain(
    machine: Annotated[str, typer.Argument(metavar="MACHINE", help="The machine's address in `trilogue nodes`.")],
    undo: Annotated[bool, options.flag("Return the machine to service.", "--undo")] = False,
    timeout: Annotated[float, options.seconds_option("How long to wait, such as 600 (seconds) or 2h.", least=1)] = 3600.0,
    address: Address = None,
    data: Data = None,
    json: Json = False,
) -> None:
    state = "the drain continues; `trilogue drain --undo` returns the machine to service"
    with reporting_interruption(f"draining {machine}", state), step_progress() as progress:
        found = run(drain_machine(locate(address, data), machine, undo=undo, timeout_s=timeout, progress=progress))
    if undo:
        end_with(found, json, f"{machine} is back in service: stores and SessionActors return to it automatically")
    back = shell_command_line("drain", *options.named_by(address, data), "--undo", machine)
    end_with(found, json, f"{machine} is empty and can be removed; `{back}` returns it to service")
