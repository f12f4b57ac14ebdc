"""Exports and imports between test systems."""

import asyncio

from trilogue.cluster import import_messages
from trilogue.cluster.export.exporting import ExportSelection, export
from trilogue.cluster.running.locate import LocatedSystem


def located(system, token=None):
    return LocatedSystem(system.address.split(","), token or system.token, None)


def export_to(system, place, *sessions, token=None):
    return asyncio.run(export(located(system, token), str(place), ExportSelection([*sessions], None), lambda _: None))


def load(system, place, **options):
    return import_messages(place, address=system.address, token=system.token, **options)
