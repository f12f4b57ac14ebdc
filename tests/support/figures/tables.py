"""Turns the results into Markdown. Each function in `BLOCKS` yields the paragraphs between the markers of its name."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from figures.headlines import NAMES, headlines, ratio_in
from figures.runs import Results
from trilogue.actors.release import RELEASE
from trilogue.bench.cli import COUNTER_WORKLOADS, WORKFLOW_WORKLOADS
from trilogue.bench.output.report import RoundRatio

Paragraphs = Iterator[str]
Json = Mapping[str, Any]
BLOCKS: dict[str, Callable[[Results], Paragraphs]] = {}
SCALED = {"sends": "Waiting sends", "calls": "Actor calls", "pipelined": "Pipelined sends"}
SCALED_COSTS = (
    "Processor µs per waiting send: client, SessionActors, stores",
    "Processor µs per call: client, workers, SessionActors, stores",
    "Processor µs per pipelined send: client, SessionActors, stores",
)
ROLES = {"client": "Client", "worker": "Worker", "session": "SessionActor", "store": "Store"}
SEND_CPU = "Processor µs each: client, SessionActors, stores"
CALL_CPU = "Processor µs each: client, worker, SessionActors, stores"
PEER_COLUMNS = {
    "lone": "1 caller",
    "callers": "64 callers",
    "new-sessions": "10,000 sessions",
    "history": "With a read, 64 sessions",
    "cold-reads": "With a read, 10,000 sessions",
    "pipelined": "Pipelined",
    "bulk": "In bulk",
}
TRAFFIC_ROWS = {
    "chat": "Writing a chat with many senders",
    "orders": "Writing order events with a header",
    "read-chat": "Reading the chat",
    "read-orders": "Reading the order events",
    "read-bulk": "Reading 64 long sessions",
}
CALL_ROWS = {
    "lone": "1 caller",
    "callers": "64 callers",
    "read-only": "64 callers of a read-only method",
    "new-actors": "256 callers of 10,000 actors",
    "one-step": "One step, 64 callers",
    "five-steps": "Five steps, 64 callers",
    "three-children": "Three child calls in a row, 64 callers",
    "lone-steps": "500 steps in a row, 1 caller",
    "lone-children": "200 child calls in a row, 1 caller",
    "fan-out": "A fan-out to 1,000 child calls, 1 caller",
}


def block(function: Callable[[Results], Paragraphs]) -> Callable[[Results], Paragraphs]:
    BLOCKS[function.__name__.replace("_", "-")] = function
    return function


def number(value: float | None, unit: str = "") -> str:
    """Format a measurement with three significant digits. None is shown as a dash."""
    return "–" if value is None else f"{float(f'{value:.3g}'):,.12g} {unit}".strip()


def listed(words: Iterable[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}"


def numbers(values: Iterable[float]) -> str:
    return listed(map(number, values))


def ratio(dividend: float, divisor: float) -> str:
    return f"{float(f'{dividend / divisor:.2g}'):g}" if divisor else "–"


def table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    head, *body = (f"| {' | '.join(map(str, row))} |" for row in (headings, *rows))
    return "\n".join([head, "|---" * len(headings) + "|", *body])


def measures(*rows: tuple[str, str]) -> str:
    return table(("Measure", "Result"), rows)


def commands(results: Results, *names: str, more: str = "") -> str:
    return ", ".join(f"`{results.runs[name].command}`" for name in names) + f"{more}:"


def options(results: Results, name: str) -> str:
    return f"`{results.runs[name].command.removeprefix('trilogue bench ')}`"


def cpu(by_role: Json) -> str:
    return ", ".join(number(by_role[role]) for role in ROLES if role != "worker" or by_role.get(role))


def percentiles(latency_ms: Json) -> str:
    return f"{number(latency_ms['p50'])} / {number(latency_ms['p99'], 'ms')}"


def workloads(system: Json) -> dict[str, Json]:
    return {one["workload"]: one for one in system["workloads"]}


def beside(systems: Sequence[Json]) -> str:
    versions = {NAMES.get(one["system"], one["system"]): one["version"] for one in systems[1:]}
    named = [version if version[0].isalpha() else f"{name} {version}" for name, version in versions.items()]
    return f", with {', '.join(named)}" if named else ""


@block
def setup(results: Results) -> Paragraphs:
    results.require(*results.runs)  # The sentence is about all figures.
    yield f"Unless a section says otherwise, the figures are of {build_and_machine(results)}."


def build_and_machine(results: Results) -> str:
    machine = "{cpu}, {cores} cores, {memory_gib} GiB, {filesystem} and Python {python}".format_map(results.machine)
    return f"trilogue {RELEASE}, on one machine: {machine}"


def origin(results: Results) -> str:
    """Return the sentence for a section that a release may measure without the others."""
    return f"These figures are of {build_and_machine(results)}."


def ranged(value: Json | None) -> str:
    return "–" if value is None else ratio_in(value).text


def steadiness(results: Results, name: str) -> str:
    result = results[name]
    remark = ", so **the machine was unsteady**" if result["unsteady"] else ""
    varied = f"the same work typically varied by a factor of {result['spread']:.1f}{remark}"
    return f"{origin(results)}\nAmong the {result['rounds']} rounds, {varied}."


@block
def peers(results: Results) -> Paragraphs:
    def name(system: Json) -> str:
        return f"{NAMES[system['system']]}, {system['configuration']}" if system["system"] in NAMES else system["system"]

    def rates(system: Json) -> list[str]:
        found = (workloads(system).get(one, {}).get("operations_per_s") for one in PEER_COLUMNS)
        return [name(system), *map(number, found), number(system["stall_ms"], "ms")]

    def costs(workload: str) -> list[str]:
        one = workloads(ours)[workload]
        return [f"{PEER_COLUMNS[workload]} (`{workload}`)", percentiles(one["latency_ms"]), cpu(one["cpu_us_per_operation"])]

    ours, *others = systems = results["peers"]["systems"]
    yield commands(results, "peers", more=beside(systems))
    yield table(("Sends/s", *PEER_COLUMNS.values(), "Stall after one kill"), map(rates, systems))
    rows = ([name(one), *(ranged(one["trilogue_ratios"].get(workload)) for workload in PEER_COLUMNS)] for one in others)
    yield table(("trilogue's rate ÷ that of", *PEER_COLUMNS.values()), rows)
    yield table(("trilogue", "Latency, p50 / p99", SEND_CPU), map(costs, PEER_COLUMNS))
    yield steadiness(results, "peers")


@block
def traffic(results: Results) -> Paragraphs:
    def row(name: str) -> list[str]:
        one = workloads(ours)[name]
        ratios = (ranged(other["trilogue_ratios"].get(name)) for other in others)
        return [f"{TRAFFIC_ROWS[name]} (`{name}`)", number(one["operations_per_s"]), *ratios, cpu(one["cpu_us_per_operation"])]

    ours, *others = systems = results["traffic"]["systems"]
    yield commands(results, "traffic", more=beside(systems))
    headings = (f"÷ {NAMES[one['system']]}" for one in others)
    yield table(("Workload", "trilogue, per second", *headings, SEND_CPU), map(row, TRAFFIC_ROWS))
    yield steadiness(results, "traffic")


def calls_table(result: Json, plain: Json | None, names: Sequence[str]) -> str:
    """Return trilogue's figures of these workloads, and its ratios to Restate and to plain Ray."""

    def row(name: str) -> list[str]:
        one = workloads(ours)[name]
        rate = number(one["operations_per_s"], f"{one.get('unit', 'calls')}/s")
        ratios = (ranged(other["trilogue_ratios"].get(name)) for other in others)
        return [
            f"{CALL_ROWS[name]} (`{name}`)",
            rate,
            *ratios,
            percentiles(one["latency_ms"]),
            cpu(one["cpu_us_per_operation"]),
        ]

    ours, *others = (one for one in (*result["systems"], plain) if one)
    headings = (f"÷ {one['system']}" for one in others)
    return table(("Workload", "trilogue", *headings, "A call's latency, p50 / p99", CALL_CPU), map(row, names))


@block
def calls(results: Results) -> Paragraphs:
    result = results["calls"]
    yield commands(results, "calls", more=beside(result["systems"]))
    yield calls_table(result, result["ray_actor"], COUNTER_WORKLOADS)
    yield steadiness(results, "calls")


@block
def workflows(results: Results) -> Paragraphs:
    result = results["calls"]
    yield commands(results, "calls", more=beside(result["systems"]))
    yield calls_table(result, result["ray_tasks"], WORKFLOW_WORKLOADS)
    yield steadiness(results, "calls")


@block
def pipelining(results: Results) -> Paragraphs:
    def row(name: str) -> tuple[str, ...]:
        one = results[name]
        p50 = number(one["latency_ms"]["p50"], "ms")
        return options(results, name), number(one["messages_per_s"]), cpu(one["cpu_us_per_message"]), p50

    rows = map(row, ("throughput", "throughput-bulk", "throughput-wide"))
    yield table(("`trilogue bench …`", "Messages/s", SEND_CPU, "Median latency"), rows)
    yield origin(results)


@block
def failover(results: Results) -> Paragraphs:
    stalls = {options(results, name): results[name]["stall_ms"] for name in ("failover", "failover-store")}
    rows = [(name, number(one["p50"], "ms"), number(one["max"], "ms")) for name, one in stalls.items()]
    yield table(("`trilogue bench …`", "Median stall", "Longest stall"), rows)


@block
def neighbours(results: Results) -> Paragraphs:
    def row(one: Json) -> list[str]:
        latencies = (f"{number(one[name]['p50_ms'])} / {number(one[name]['p99_ms'])}" for name in ("send", "read", "call"))
        return [f"`{one['load']}`", *latencies, number(one["heavy_per_s"])]

    yield commands(results, "neighbours")
    yield table(
        ("Heavy user", "Send, p50 / p99 in ms", "Read, p50 / p99 in ms", "Call, p50 / p99 in ms", "Heavy operations/s"),
        map(row, results["neighbours"]["neighbours"]),
    )
    yield origin(results)


@block
def scale(results: Results) -> Paragraphs:
    result = results["scale"]
    by_size = {points[0]["machines"]: points for points in zip(*(result["scaling"][name] for name in SCALED), strict=True)}
    control = [result["control"][name] for name in SCALED]
    by_size[f"{control[0]['systems']} systems of {min(by_size)}"] = control
    rates = [(size, *(number(one["operations_per_s"]["median"]) for one in points)) for size, points in by_size.items()]
    gains = (ranged(result["scaling"][name][-1]["speedup_ratio"]) for name in SCALED)
    rates += [("Gain of the largest system", *gains), ("Efficiency", *(ranged(one["efficiency_ratio"]) for one in control))]
    costs = [(size, *(cpu(one["cpu_us_per_operation"]) for one in points)) for size, points in by_size.items()]
    failovers = [point["failovers"] for points in by_size.values() for point in points]
    cap = f"{result['cores_each']:g} cores for each machine" if result["cores_each"] else "machines that are **not capped**"
    yield commands(results, "scale", more=f", with {cap}, and {'unknown' if None in failovers else sum(failovers)} failovers")
    yield table(("Machines", *(f"{title}/s" for title in SCALED.values())), rates)
    yield table(("Machines", *SCALED_COSTS), costs)
    yield steadiness(results, "scale")


@block
def ceilings(results: Results) -> Paragraphs:
    costs_us = [results["scale"]["scaling"][name][-1]["cpu_us_per_operation"] for name in SCALED]
    rows = [(title, *(number(1e6 / one[role] if one[role] else None) for one in costs_us)) for role, title in ROLES.items()]
    yield table(("One process", *(f"{title}/s" for title in SCALED.values())), rows)


@block
def starting(results: Results) -> Paragraphs:
    one = results["starting"]
    yield f"{commands(results, 'starting')} the medians are {one['seconds']:.1f} s and {one['mib']:.0f} MiB."


@block
def sessions(results: Results) -> Paragraphs:
    def memory(key: str) -> str:
        largest = (max(one[key] for one in result["memory"] if one["role"] == role) for role in ("session", "store"))
        return f"{numbers(largest)} MiB"

    result, idle = results["sessions"], results["idle"]
    cold_ms = numbers(result[key]["p50"] for key in ("cold_send_ms", "cold_history_ms"))
    idle_percent = idle["actors_percent"] - idle["empty_percent"]
    rows = [
        ("Private memory of the SessionActor, and of a store", memory("empty_mib"), memory("full_mib")),
        ("From `up` after killing everything to the first ack", *(number(one, "s") for one in result["restart_s"].values())),
        ("A session's first send and read, p50", "–", f"{cold_ms} ms"),
        (f"{idle['actors']} idle processes, beyond empty Ray actors", f"{idle_percent:.1f} % of a core", "–"),
    ]
    yield commands(results, "sessions", "idle")
    yield table(("Measure", "Empty", f"{result['sessions']:,} idle sessions"), rows)
    rate = number(result["messages_per_s"], "messages/s")
    yield f"Filling them stored {rate}, with acks after {percentiles(result['latency_ms'])} (p50 / p99)."


@block
def handlers(results: Results) -> Paragraphs:
    one = results["handlers"]
    rate, idle = one["messages_per_s"], one["idle_percent"]
    handled_ms, plain_ms = (one["one_ms"][name]["p50"] for name in ("handled", "plain"))
    latency = f"{number(handled_ms, 'ms')}, {ratio(handled_ms, plain_ms)} × a plain send"
    peaks = ", ".join(number(max(one["memory_mib"][role])) for role in ("worker", "session", "store"))
    yield commands(results, "handlers")
    yield measures(
        ("Messages handled per second", f"{number(rate)}, {ratio(rate, one['plain_per_s'])} × plain sends"),
        ("From a send until a reader has its commit, p50", latency),
        ("Until a killed worker's sessions continue, p50", number(one["stall_ms"]["p50"], "ms")),
        ("From the app's restart to its first commit", number(one["restart_s"], "s")),
        ("Peak memory of a worker, a SessionActor and a store", f"{peaks} MiB"),
        ("Two idle workers, and two empty Ray actors", f"{idle['workers']:.1f} and {idle['empty']:.1f} % of a core"),
    )


@block
def recipe(results: Results) -> Paragraphs:
    if "recipe" not in results.runs:
        results.require(*results.runs)  # A few named runs must not erase the recipe's figures.
        yield "The recipe was not measured, because no Redis server was available."
        return
    one = results["recipe"]
    crash = one["crash"]
    yield (
        f"{commands(results, 'recipe')} the recipe stores {number(one['messages_per_s'])} messages/s on one copy, "
        f"and trilogue {number(one['trilogue']['messages_per_s'])} on three.\n"
        f"With {crash['kills']} kills of its sender, it loses {crash['lost_for_good']} of {crash['messages']:,} messages."
    )


@block
def ratios(results: Results) -> Paragraphs:
    def verdict(ratio: RoundRatio) -> str:
        return f"**slower: {ratio.text}**" if ratio.high < 1 else ratio.text

    found = [*headlines(results)]
    rows = [(one.title, number(one.per_s), one.peer, verdict(one.ratio)) for one in found]
    yield table(("Workload", "trilogue, per second", "Fastest peer that syncs", "trilogue ÷ that peer"), rows)
    send, call = (
        number(workloads(results[run]["systems"][0])["lone"]["latency_ms"]["p50"], "ms") for run in ("peers", "calls")
    )
    yield f"A single caller typically waits {send} for an ack, and {call} for a call's result. These mean:"
    acks = {"trilogue": results["peers"]["systems"][0]["ack_means"]} | {one.peer: one.ack for one in found}
    yield "\n".join(f"- **{name}:** {ack}." for name, ack in acks.items())
    if any(results[run]["unsteady"] for run in ("peers", "traffic", "calls")):
        yield "The machine's speed was unsteady, so rely on the ratios rather than on the rates."
