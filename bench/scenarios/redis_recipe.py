"""`trilogue bench redis-recipe`: the speed and the crash losses of the Redis recipe that trilogue replaces."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import uvloop
from redis import Redis
from rich.text import Text

from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, MeasuredRun, warm_up_count
from trilogue.bench.harness.redis_process import RedisServer, find_server, replicated_servers
from trilogue.bench.harness.system import scratch_directory
from trilogue.bench.load.machine import machine_facts
from trilogue.bench.load.workload import at_random
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, Row
from trilogue.bench.scenarios.loads.redis_recipe import DEDUPE_S, count_losses, crash, send_by_recipe
from trilogue.bench.scenarios.throughput import latency, throughput


def redis_recipe(
    bench: Bench, *, messages: int, sessions: int, body_bytes: int, wait: int, crashes: int, compare: bool
) -> BenchOutcome:
    """Measure the Redis recipe's speed and crash losses on private servers. Raises `Unavailable` if Redis is not installed."""
    binary = find_server()
    if binary is None:
        raise Unavailable(
            "no redis-server here: `make servers` fetches one into .venv, `apt-get install redis-server` installs one, "
            "or name one in REDIS_SERVER"
        )
    progress = bench.progress
    warm_up = warm_up_count(messages)
    singles = min(limits.SINGLE_MESSAGES, messages)
    workload = at_random(warm_up + messages + singles, sessions, body_bytes, bench.seed)
    with scratch_directory(bench.options) as directory:
        before = bench.baseline(directory, body_bytes=body_bytes)
        with _redis_servers(binary, directory, wait) as servers:
            url, version = servers[0].url, _version(servers[0])
            report = bench.run(send_by_recipe, url, wait, [one.pid for one in servers], workload, warm_up, singles)
            lost, wrong = None, list[str]()
            if crashes:
                reports = crash(url, wait, crashes, body_bytes, bench.seed, progress.phase)
                lost, wrong = uvloop.run(count_losses(url, reports, body_bytes, bench.seed))
        floor = before.merged_with(bench.baseline(directory, body_bytes=body_bytes))
        machine = machine_facts(directory)
    ours = _measure_trilogue(bench, messages, sessions, body_bytes) if compare else None
    settings = {
        "sessions": sessions,
        "body_bytes": body_bytes,
        "connections": limits.CONNECTIONS,
        "batch_messages": limits.BURST_MESSAGES,
        "wait": wait,
        "servers": 1 + wait,
        "appendfsync": "always",
        "dedupe_s": DEDUPE_S,
        "copies": 1 + wait,
        "seed": bench.seed,
    }
    single = Latency.of(report.single_ns)
    run = MeasuredRun(report, floor, machine, settings)
    result = run.result("redis-recipe", server=version, lonely_ms=single, crash=lost, unexplained=len(wrong), trilogue=ours)
    what = "one server" if not wait else f"a primary and {counted(wait, 'replica')}, WAIT {wait}"
    rows: list[Row] = [("server", version, f"{what}; appendonly yes, appendfsync always")]
    panels = [plots.percentiles({"full load": report.waits_ns, "one in flight": report.single_ns})]
    if lost is not None:
        between, at_random_ = lost["kills_between"], lost["kills"] - lost["kills_between"]
        where = f"{lost['lost_between']} by {between} kills between SET NX and XADD, "
        where += f"{lost['lost_for_good'] - lost['lost_between']} by {at_random_} at random"
        loss = Text(f"{lost['lost_for_good']} permanently lost", "bold red" if lost["lost_for_good"] else "green")
        rows.append(("crashes", loss, f"{where}; of {counted(lost['messages'], 'message')}, second run"))
        rows.append(("", counted(lost["holes"], "hole"), "INCR assigned a seq, but XADD never stored a message with it"))
        costs = {"kills of the sender": lost["kills"], "permanently lost": lost["lost_for_good"], "holes": lost["holes"]}
        colours = (plots.QUIET, plots.RED, plots.AMBER)
        panels.append(plots.bars("Second run: what kills cost", f"of {lost['messages']:,} messages", costs, colours))
    rows.append(("one in flight", f"{single.p50:.2f} ms p50", f"p99 {single.p99:.2f}, p99.9 {single.p999:.2f}"))
    if ours is not None:
        alone = ours["lonely_ms"]
        same = f"the same load, three copies; one in flight {alone.p50:.2f} ms p50, p99 {alone.p99:.2f}"
        rows.append(("trilogue", f"{ours['messages_per_s']:,.0f} messages/s", same))
    return run.outcome(
        result,
        result.rate_summary,
        rows=rows,
        roles={"client": "client", "store": "Redis"},
        also={"that no crash explains": len(wrong)} if wrong else {},
        examples=[*report.verdict.examples, *wrong[:10]],
        panels=panels,
    )


@contextlib.contextmanager
def _redis_servers(binary: Path, directory: Path, replicas: int) -> Iterator[list[RedisServer]]:
    """Yield a primary and its caught-up replicas. Each server syncs every write to disk before it responds."""
    durable = {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction"}
    with replicated_servers(binary, directory, durable, replicas) as servers:
        with Redis.from_url(servers[0].url) as client:
            deadline = time.monotonic() + limits.REPLICAS_TIMEOUT_S
            while str(client.info("replication")).count("'state': 'online'") < replicas:
                if time.monotonic() > deadline:
                    raise Unavailable(f"the Redis replicas were not online within {limits.REPLICAS_TIMEOUT_S:g} s: try again")
                time.sleep(limits.POLL_S)
        yield servers


def _version(server: RedisServer) -> str:
    with Redis.from_url(server.url) as client:
        known: dict[str, Any] = dict(client.info("server"))
    return f"Valkey {known['valkey_version']}" if "valkey_version" in known else f"Redis {known['redis_version']}"


def _measure_trilogue(bench: Bench, messages: int, sessions: int, body_bytes: int) -> dict[str, Any]:
    """Measure trilogue with the same load. Raises `Unavailable` if verification fails."""
    bench.progress.about = "trilogue: "
    full = throughput(bench, messages=messages, sessions=sessions, body_bytes=body_bytes)
    alone = latency(bench, messages=limits.SINGLE_MESSAGES)
    bench.progress.about = ""
    if full.failed or alone.failed:
        raise Unavailable("trilogue's comparison run failed verification: run `trilogue bench throughput` for details")
    return {
        "messages_per_s": full.result.messages_per_s,
        "latency_ms": full.result.latency_ms,
        "lonely_ms": alone.result.latency_ms,
        "cpu_us_per_message": full.result.cpu_us_per_message,
    }
