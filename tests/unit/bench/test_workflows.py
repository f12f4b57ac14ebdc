"""The checks of the workflows of `bench calls`."""

import asyncio
import itertools
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from trilogue.bench import cli
from trilogue.bench.load import driver
from trilogue.bench.load.calls import call_workflows
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import CallerJob
from trilogue.bench.output.report import Measurement
from trilogue.bench.scenarios.calls import COUNTER_SHAPES, FAN_OUT, WORKFLOW_SHAPES
from virtual_time import monotonic_ns


class OneJob:
    """A parent process that sends one job, and keeps what it receives."""

    def __init__(self, shape):
        self.requests = iter([CallerJob(shape, "w-", monotonic_ns(), 0.005), None, None])
        self.reports = []

    def enter(self, phase):
        pass

    def send(self, report):
        self.reports += [report] if report else []

    async def receive(self):
        return next(self.requests)


def measure(shape, first_error=0):
    """Run a workload whose first result is off by `first_error`. Return its measurement, and the actors that were called."""
    actors, errors, parent = [], itertools.chain([first_error], itertools.repeat(0)), OneJob(shape)

    async def call(actor, method, parts):
        actors.append(actor)
        await asyncio.sleep(0.001)
        return parts + next(errors)

    verdicts = asyncio.run(call_workflows(parent, connect=lambda: nullcontext(call), process=0, processes=1))
    return Measurement.total(parent.reports, shape=shape, verdict=verdicts["w-"]), actors


@pytest.fixture(autouse=True)
def without_collections(monkeypatch):
    """A client process collects and freezes all objects between jobs, which must not happen to the tests' process."""
    monkeypatch.setattr(driver, "gc", Mock())


def test_the_command_offers_every_workload():
    assert tuple(shape.name for shape in (*COUNTER_SHAPES, *WORKFLOW_SHAPES)) == cli.CALL_WORKLOADS


@pytest.mark.parametrize(("shape", "each"), [*zip(WORKFLOW_SHAPES, (1, 1, 1, 500, 200, 1_000), strict=True)])
def test_each_call_goes_to_a_new_actor_and_counts_in_the_workloads_unit(shape, each):
    measurement, actors = measure(shape)
    assert len(set(actors)) == len(actors) > shape.callers
    assert measurement.messages == each * len(actors)
    assert measurement.verdict == Anomalies()


@pytest.mark.parametrize(("error", "expected"), [(-2, (2, 0)), (1, (0, 1))])
def test_a_wrong_result_is_an_anomaly(error, expected):
    measurement, _ = measure(FAN_OUT, error)
    assert (measurement.verdict.lost, measurement.verdict.duplicated) == expected
