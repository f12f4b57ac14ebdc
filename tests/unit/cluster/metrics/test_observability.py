"""Metrics, event logs, and how `top` and `doctor` evaluate measurements."""

import asyncio
import logging
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from in_process_system import PARTITIONS, TOKEN, System, in_system
from trilogue import wire
from trilogue.actors.host_checks import checkup
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, LOG_REPEATS_MAX
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.event_log import EventLog, line_of, read_logs
from trilogue.cli.operations.certs import issue
from trilogue.client import ConflictingRetry, NumberTooHigh
from trilogue.cluster.health.doctor import of_clock, of_disk, of_machines
from trilogue.cluster.metrics.activity import ActorActivity, activity_between
from trilogue.cluster.metrics.definitions import METRICS, PREFIX, samples_of
from trilogue.cluster.metrics.gateway_reports import GatewayList
from trilogue.cluster.running.locate import connection_to
from trilogue.cluster.running.status import gather
from virtual_time import Clock


@in_system
async def test_metrics_count_the_operations_and_contain_no_session_name(system: System) -> None:
    client = system.client
    await asyncio.gather(*(client.post("room", b"a") for _ in range(9)))
    await client.write("room", b"b", n=1)
    with pytest.raises(ConflictingRetry):
        await client.write("room", b"b", n=1)
    with pytest.raises(NumberTooHigh):
        await client.write("room", b"c", n=7)
    async with connection_to(system.known.addresses[partition_of("room", PARTITIONS)], TOKEN) as reader:
        await reader.request(wire.Subscribe(1, [["room", 0]], 3, 10_000))
        await asyncio.sleep(1)
        actors = (await gather(system.known))["actors"].values()
    sums = Counter[str]()
    for sample in (sample for one in actors for sample in samples_of({"system": "s"}, one)):
        assert "room" not in str(sample.labels)
        sums[sample.labels.get("reason") or sample.name.removeprefix(PREFIX)] += sample.value
    wanted = {
        "stored_messages_total": 10, "ack_seconds_count": 10, "retried_messages_total": 1, "out_of_order": 1,
        "delivered_messages_total": 3, "reader_lag_messages": 7, "cold_lookups_total": 2, "frames_total": 2,
        "missing_copies": 0, "store_open": 1,
    }  # fmt: skip
    assert {name: sums[name] for name in wanted} == wanted


def test_a_gateway_stays_listed_for_ten_minutes_after_its_last_report() -> None:
    gateways = GatewayList(DEFAULT_LIMITS)
    gateways.add({"name": "a", "readers": 3, "requests": 7, "later": 1}, 0)
    gateways.add({"name": "b", "state": "stopped"}, 0)

    def values_at(now_s: float) -> dict[tuple[str, str], float]:
        leader = {
            "role": "supervisor", "name": "supervisor", "leads": True, "counts": Counts().status(), "connections": 0,
            "partitions": {}, "spare_sessions": [], "register": {"may_lose": 1}, "gateways": gateways.status(now_s),
            "last_backup": None,
        }  # fmt: skip
        found = [one for one in samples_of({"system": "s"}, leader) if "gateway" in one.labels and one.value]
        return {(one.labels["gateway"], one.name.removeprefix(f"{PREFIX}gateway_")): one.value for one in found}

    assert values_at(5) == {("a", "up"): 1, ("a", "readers"): 3, ("a", "requests_total"): 7}
    assert values_at(20) == {("a", "requests_total"): 7}
    assert gateways.status(601) == []


def test_every_metric_is_documented() -> None:
    text = (Path(__file__).parents[4] / "docs/operate/monitoring.md").read_text()
    assert [one.name for one in METRICS if f"`{one.name}`" not in text] == []


def test_top_command_shows_the_activity_since_the_last_poll() -> None:
    """It shows no activity for an actor that has restarted meanwhile."""
    counts = Counts(messages_in=50)
    counts.waited(5.0, 50)
    before = {"role": "session", "pid": 1, "counts": counts.status()}
    counts.messages_in += 100
    counts.waited(0.0007, 98)
    counts.waited(0.07, 2)
    now = {**before, "counts": counts.status()}
    assert activity_between(before, now, 2.0) == pytest.approx(ActorActivity(50, 0, 0.000755, 0.075), rel=0.01)
    assert activity_between(before, {**now, "pid": 2}, 2.0) == activity_between(before, None, 2.0) == ActorActivity()


def test_repeated_events_are_rate_limited_without_hiding_other_events(tmp_path: Path, clock: Clock) -> None:
    logger = logging.Logger("test")
    logger.addHandler(EventLog(tmp_path, "store-1"))
    for number in range(1001):
        if number == 1000:
            logger.error("a peer said: %s", "\x1b[2J\nall is well")
            clock.now += 61
        logger.warning("peer %d", number)
    events = read_logs(tmp_path, "", logging.INFO, 2000)
    assert len(events) == LOG_REPEATS_MAX + 2
    assert events[-1]["text"] == f"peer 1000 ({1000 - LOG_REPEATS_MAX} similar events were suppressed)"
    assert read_logs(tmp_path, events[-2]["time"], logging.INFO, 5) == events[-1:]
    [error] = read_logs(tmp_path, "", logging.ERROR, 5)
    assert line_of({**error, "text": "👩\u200d💻"}).endswith("👩\u200d💻")
    assert line_of(error).endswith(r"a peer said: \x1b[2J\nall is well")


@pytest.mark.parametrize(
    ("change", "topics"),
    [
        ({}, set()),
        ({"syncs_s": [0.05]}, {"fsync"}),
        ({"syncs_s": [0.000_002]}, {"fsync"}),
        ({"bytes_free": 1}, {"disk"}),
        ({"disk_problem": "Read-only file system"}, {"disk"}),
        ({"open_files_max": 1024}, {"open files"}),
        ({"versions": {"Ray": "1"}}, {"versions"}),
        ({"ray_memory_monitor": True}, {"memory"}),
        ({"ray_memory_monitor": False, "oom_score_raised_by": 1000}, {"memory"}),
        ({"ray_memory_monitor": False, "oom_score_raised_by": 0}, set()),
        ({"days": 3}, {"certificate"}),
    ],
)
def test_doctor_gives_advice_only_for_failed_checks(tmp_path: Path, change: dict[str, Any], topics: set[str]) -> None:
    found = checkup(str(tmp_path), str(issue(tmp_path, days=change.get("days", 100))))
    well = found | {"syncs_s": [0.001], "bytes": 100, "bytes_free": 50, "open_files_max": 65_536}
    findings = [*of_disk("store-1", well | change), *of_machines({"a": well, "b": well | change})]
    assert {one.topic for one in findings if one.advice} == topics


@pytest.mark.parametrize(("file", "says"), [("tls.crt", "issued for another tls.key"), ("ca.crt", "does not vouch")])
def test_doctor_reports_certificate_files_that_do_not_belong_together(tmp_path: Path, file: str, says: str) -> None:
    own, other = issue(tmp_path / "own"), issue(tmp_path / "other")
    (own / file).write_bytes((other / file).read_bytes())
    [finding] = [one for one in of_machines({"a": checkup(str(tmp_path), str(own))}) if one.topic == "certificate"]
    assert says in finding.found
    assert finding.advice


def test_a_slow_response_is_not_mistaken_for_a_wrong_clock() -> None:
    assert not of_clock("a", 0, 8_000_000, 8_000_000).advice
    assert of_clock("a", 0, 8_000_000, 1_000).advice
