"""`trilogue doctor`: find conditions that will cause problems, and advise how to fix them.

``health.doctor`` checks a running system. If no system is running, only this machine is checked.
"""

import asyncio
import os
import random
from datetime import UTC, datetime
from pathlib import Path

from trilogue.actors.host_checks import checkup
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.system_calls import platform_problem
from trilogue.cluster.config.addresses import PORT_TRIES, PORTS, is_free
from trilogue.cluster.files import read_record
from trilogue.cluster.health.doctor import Finding, examine_system, of_disk, of_machines
from trilogue.cluster.on_ray.head import HEAD_PORTS
from trilogue.cluster.running.locate import data_unless_running, locate
from trilogue.cluster.running.status import one_copy_in_words


async def examine(address: str | None, data: Path | None) -> list[Finding]:
    """Check the running system, or this machine if none runs. Findings that need a fix come first, grouped by topic."""
    directory = await data_unless_running(address, data)
    findings = await (examine_system(locate(address, data)) if directory is None else examine_machine(directory))
    topics = [one.topic for one in findings]
    return sorted(findings, key=lambda one: (not one.advice, topics.index(one.topic)))


async def examine_machine(data: Path) -> list[Finding]:
    if problem := platform_problem():
        found, _, advice = problem.partition(": ")
        return [Finding("platform", "here", found, advice)]
    record = read_record(data)
    nearest = next(path for path in (data, *data.parents) if path.exists())
    facts = await asyncio.to_thread(checkup, str(nearest), record.tls if record is not None else "")
    now_us = wall_us()
    is_set = now_us >= 1000 * DEFAULT_LIMITS.clock_unset_before_ms
    findings = [
        Finding("system", "", f"no system is running on {data}: only this machine is checked"),
        *of_disk(str(nearest), facts),
        Finding("clock", "here", f"{datetime.fromtimestamp(now_us / 1e6, UTC):%F %T} UTC", "" if is_set else "set it with NTP"),
        *of_machines({"here": facts}),
        Finding("Ray", "here", f"it would run at niceness {os.nice(0)}", "start it without `nice`" if os.nice(0) > 0 else ""),
    ]
    if record is not None and record.copies == 1:
        findings.append(Finding("copies", "", ": ".join(one_copy_in_words(str(data)))))
    for what, ports in (("actors", PORTS), ("Ray's head", HEAD_PORTS)):
        percent = 100 * sum(is_free("127.0.0.1", port) for port in random.sample(ports, PORT_TRIES)) // PORT_TRIES
        found = f"about {percent} % of {ports.start}-{ports[-1]} are free (ports for {what})"
        advice = "free some, or use --listen and --ray-address" if percent < 10 else ""
        findings.append(Finding("ports", "here", found, advice))
    return findings
