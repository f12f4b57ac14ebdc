"""The arguments of the commands that take an app and some of its sessions, or only actors."""

from typing import Annotated

import typer

from trilogue.cli.commands.options import Address, Data
from trilogue.cluster.running.locate import locate
from trilogue.cluster.terminal import reporting_interruption, run

AppOrActor = Annotated[str, typer.Argument(metavar="ACTOR|APP", help="An actor such as Order/4, or an app's name.")]


def app_and_sessions(first: str, sessions: list[str] | None, address: Address, data: Data) -> tuple[str, list[str]]:
    """Return the app and the sessions that the words name. No app has a slash in its name."""
    if "/" not in first:
        return first, sessions or []
    from trilogue.cli.operations.actor_calls import group_of_actors

    actors = [first, *(sessions or ())]
    with reporting_interruption("finding the actor's app", "nothing was changed"):
        return run(group_of_actors(locate(address, data), actors)), actors
