"""Stored values and errors name our own classes as release 0.8.0 does, wherever the classes are defined."""

import pytest

from trilogue.client.commit_io.amending import CommitConflict
from trilogue.cluster import DeadLetter, Event, RebuildReport, RetryPolicy
from trilogue.durable.catalogue.entries import NotInCatalogue
from trilogue.durable.handlers.event import EventWithHeaders
from trilogue.values.class_changes.classes import class_named, name_of

STORED = {
    "trilogue.client.commits.amending:CommitConflict": CommitConflict,
    "trilogue.client.handlers.calls:Event": Event,
    "trilogue.client.handlers.calls:EventWithHeaders": EventWithHeaders,
    "trilogue.client.handlers.retries:RetryPolicy": RetryPolicy,
    "trilogue.client.handlers.retries:DeadLetter": DeadLetter,
    "trilogue.client.management.rebuilding:RebuildReport": RebuildReport,
    "trilogue.client.catalogue.entries:NotInCatalogue": NotInCatalogue,
}


@pytest.mark.parametrize("name", STORED)
def test_a_stored_name_is_read_and_written(name):
    assert class_named(name) is STORED[name]
    assert name_of(STORED[name]) == name
