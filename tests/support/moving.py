"""Exports and imports between test systems."""

import asyncio

from trilogue.cluster import import_messages
from trilogue.cluster.health.problems import system_problems
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather
from trilogue.data_tools.export.exporting import ExportSelection, abandon_move, export


def located(system, token=None):
    return LocatedSystem(system.address.split(","), token or system.token, None)


def export_to(system, place, *sessions, token=None, last=False):
    chosen = ExportSelection([*sessions], None)
    return asyncio.run(export(located(system, token), str(place), chosen, lambda _: None, is_last=last))


def abandon(system, place):
    return asyncio.run(abandon_move(located(system), str(place)))


def load(system, place, **options):
    return import_messages(place, address=system.address, token=system.token, **options)


def closed(system):
    """Return why `trilogue status` calls the system closed, or ""."""
    found = asyncio.run(gather(located(system)))
    return max((one.sentence for one in system_problems(found) if one.kind.name == "closed_by_move"), default="")
