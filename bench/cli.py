"""The `trilogue bench` commands, with their options, defaults and bounds.

Each command passes its options to a scenario function, which is imported lazily to keep `trilogue --help` fast. Exit codes: 0
if the run verified; 1 for lost, duplicated or reordered messages, stale acks or a failed run; 2 for a usage error.
"""

import functools
import importlib
import inspect
import os
from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.bench import limits
from trilogue.cli.commands.options import Commands, bytes_option, flag, named_path, option, seconds_option
from trilogue.cluster.terminal import reporting_interruption, write_lines

DEFAULT_SEED = 1
THROUGHPUT_SECONDS = 20
CHAT_WORKLOADS = ("lone", "callers", "new-sessions", "history")
NEIGHBOURS = "neighbours"
CHAT_SECONDS = 6
NEIGHBOURS_SECONDS = 8
COUNTER_WORKLOADS = ("lone", "callers", "read-only", "new-actors")
WORKFLOW_WORKLOADS = ("one-step", "five-steps", "three-children", "lone-steps", "lone-children", "fan-out")
CALL_WORKLOADS = (*COUNTER_WORKLOADS, *WORKFLOW_WORKLOADS)
SCALE_WORKLOADS = ("sends", "calls", "pipelined")
BULK = "bulk"
SCALE_SECONDS = 4
ROUNDS = 6
ON_THIS_MACHINE = ("failover", "handlers", "idle", "peers", "sessions")  # They signal or watch the actors' processes.
PEERS = ("trilogue", "nats", "kafka", "redis")
PEER_CONFIGURATIONS = ("default", "syncing")
REAL_TRAFFIC = ("read-bulk", "chat", "read-chat", "orders", "read-orders")
PEER_WORKLOADS = ("lone", "callers", "new-sessions", "history", "pipelined", "failover", "cold-reads", BULK, *REAL_TRAFFIC)
REMOVED = {
    "latency": "use `bench chat --workloads lone`",
    "floor": "every benchmark reports the floor",
    "replay": "use `bench peers --workloads chat`, or `bench throughput` with your own rate, size and skew",
    **dict.fromkeys(("fanout", "catchup"), "`bench throughput --follow` measures a reader"),
    **dict.fromkeys(("table", "export"), "`bench peers --workloads read-bulk` measures reading into tables"),
    **dict.fromkeys(("divide", "finding", "gateway"), "see `trilogue bench --help`"),
}


class _Benchmarks(TyperGroup):
    """Says what to use instead of a benchmark that was removed."""

    # The context's type comes from Click or from Typer's copy of it, depending on the version.
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] in REMOVED:
            raise UsageError(f"`bench {args[0]}` was removed: {REMOVED[args[0]]}")
        return super().resolve_command(ctx, args)


app = Commands(
    name="bench",
    cls=_Benchmarks,
    help="Run benchmarks. Each one also checks for lost, duplicated and reordered messages.",
    no_args_is_help=True,
)


def _count(what: str, highest: int | None = None, lowest: int = 1) -> Any:
    return typer.Option(metavar="N", min=lowest, max=highest, help=what)


def _file(what: str, metavar: str = "FILE") -> Any:
    return typer.Option(metavar=metavar, parser=named_path, help=what)


def _names(what: str, known: Sequence[str]) -> Any:
    return option("NAME,…", f"{what}, separated by commas: {', '.join(known)}.")


def _chosen(subject: str, given: str | None, known: Sequence[str]) -> list[str]:
    """Return the names that the option lists, or all names if it is not given. Raises `UsageError` for an unknown name."""
    names = list(known) if given is None else [name.strip() for name in given.split(",")]
    for name in names:
        if name not in known:
            raise UsageError(f"{subject}: {name!r} is not one of {', '.join(known)}")
    return [name for name in known if name in names]


def _duration(what: str, least: int = 1) -> Any:
    return seconds_option(what, least=least, most=limits.WORKLOAD_S_MAX, whole=True)


TotalSeconds = Annotated[
    int, _duration(f"Duration of each workload, divided among the rounds in turns of at least {limits.TURN_S_MIN} s.")
]
ROUNDS_HELP = "Number of rounds. In each, every system has one turn at each workload."
RoundCount = Annotated[int, _count(ROUNDS_HELP, limits.ROUNDS_MAX)]
Messages = Annotated[int, _count("Number of messages to measure.", limits.MESSAGES_MAX)]
Sessions = Annotated[int, _count("Number of sessions to send to.", limits.SESSIONS_MAX)]
BodyBytes = Annotated[int, bytes_option("Size of each body.", least=limits.BODY_BYTES_MIN, most=limits.BODY_BYTES_MAX)]
Processes = Annotated[int, _count("Client processes that share the load.", limits.CALLER_PROCESSES_MAX)]
Partitions = Annotated[int | None, _count("Number of partitions (default: 1).", PARTITIONS_MAX)]
Seed = Annotated[int, typer.Option(help="Random seed for the messages and their order.")]
ADDRESS = "Measure this running system, within half of its free space, and delete the sessions afterwards."
Address = Annotated[str | None, option("HOST:PORT", ADDRESS)]
RAY_ADDRESS = "Run on this Ray cluster (HOST:PORT of its head, or auto) instead of starting one. Default: RAY_ADDRESS."
TIMEOUT = "Time limit for starting each system, server and client, such as 90 (seconds) or 5m."
Timeout = Annotated[float, seconds_option(TIMEOUT, least=1, most=limits.START_TIMEOUT_S_MAX)]
COMMON_OPTIONS = [
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)
    for name, annotation, default in (
        ("seed", Seed, DEFAULT_SEED),
        ("address", Address, None),
        ("ray_address", Annotated[str | None, option("ADDR", RAY_ADDRESS)], None),
        ("timeout", Timeout, limits.START_TIMEOUT_S),
        ("data", Annotated[Path | None, _file("Directory for the temporary files of the measured system.", "DIR")], None),
        ("json", Annotated[Path | None, _file("Write the result as one JSON object.")], None),
        ("plot", Annotated[Path | None, _file("Plot the result to a .png or .svg file.")], None),
    )
]
type Overrides = dict[str, Any]
type Declaration = Callable[..., Overrides | None]


class VictimRole(StrEnum):
    session = "session"
    store = "store"
    supervisor = "supervisor"


def _benchmark(module: str, without: Sequence[str] = ()) -> Callable[[Declaration], object]:
    """Register a command that runs the function of the same name in this module of ``scenarios``.

    The decorated function declares the command's help and specific options, and may return new values for those options. The
    command also gets the `COMMON_OPTIONS`, except those named in `without`.
    """

    def register(declaration: Declaration) -> object:
        own = inspect.signature(declaration).parameters  # noqa: TID251  # It is our own.

        @functools.wraps(declaration)
        def command(**options: Any) -> None:
            overrides = declaration(**{name: options[name] for name in own}) or {}
            _run(module, declaration.__name__, **options | overrides)

        common = [one for one in COMMON_OPTIONS if one.name not in (*own, *without)]
        command.__signature__ = inspect.Signature([*own.values(), *common])  # type: ignore[attr-defined]
        return app.command()(command)

    return register


@_benchmark("throughput")
def throughput(
    rate: Annotated[
        int | None, _count("Messages per second (default: as many as the clients can send).", limits.RATE_PER_S_MAX)
    ] = None,
    seconds: Annotated[int | None, _duration(f"How long to send (default: {THROUGHPUT_SECONDS} s).")] = None,
    messages: Annotated[int | None, _count("Send this many messages, instead of --seconds.", limits.MESSAGES_MAX)] = None,
    body_bytes: BodyBytes = 256,
    sessions: Sessions = 64,
    skew: Annotated[float, option("S", "The k-th session gets a share of 1/k^S: 0 is even, and 1 is Zipf's law.")] = 0.0,
    processes: Processes = 1,
    partitions: Partitions = None,
    outbox: Annotated[str, option("memory|FILE", "Where the client keeps unacked messages.")] = "memory",
    follow: Annotated[bool, flag("Time and verify a pattern reader of all sessions too, as --rate does.", "--follow")] = False,
    bulk: Annotated[
        bool, flag(f"Use post_many, with up to {limits.BURST_MESSAGES} messages each, instead of post.", "--bulk")
    ] = False,
) -> Overrides:
    """Measure the rate and latency of posted messages, at the maximum or with your own rate, size and skew.

    With --rate, messages are due at random moments, and are sent whether or not earlier ones are acked. The times up to the ack
    and up to a pattern reader count from when each message was due, so a stall shows in all the messages that it delays.

    The messages may take half of the free disk space. A run at the maximum rate ends there, and a larger load is refused.
    """
    if messages is not None and seconds is not None:
        raise UsageError("--messages and --seconds both say when to stop: leave one out")
    if not 0 <= skew <= limits.SKEW_MAX:
        raise UsageError(f"--skew {skew:g}: must be from 0 to {limits.SKEW_MAX:g}")
    seconds = seconds or THROUGHPUT_SECONDS
    messages = messages or (rate and rate * seconds)
    if messages and messages > limits.MESSAGES_MAX:
        raise UsageError(f"--rate {rate} for {seconds} s exceeds {limits.MESSAGES_MAX:,} messages: lower it, or --seconds")
    if processes > min(sessions, messages or sessions):
        raise UsageError(f"--processes {processes}: each needs a session and a message, so raise --sessions or the load")
    if processes > 1 and (skew or outbox != "memory"):
        raise UsageError(f"{'--skew' if skew else '--outbox FILE'} applies to a single client: leave it out, or --processes")
    return {"messages": messages, "seconds": None if messages else seconds, "follow": follow or rate is not None}


@_benchmark("calls", without=("seed", "address"))
def calls(
    restate: Annotated[Path | None, _file("Also run the workloads on one node of this restate-server binary.")] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", CALL_WORKLOADS)] = None,
    seconds: TotalSeconds = 6,
    processes: Processes = 1,
    partitions: Annotated[int, _count("Number of partitions.", PARTITIONS_MAX)] = 1,
    rounds: RoundCount = ROUNDS,
) -> Overrides:
    """Measure the rate and latency of calls to durable actors, and of their steps and child calls. Every result is checked.

    Four closed loops call counters: 1 caller, 64 callers on 64 actors, read-only calls to those actors, and 256 callers on
    10,000 new actors. As a baseline, they also run on one plain Ray actor, which stores nothing.

    Six more call a new actor each time. With 64 callers, a call has one step, five steps, or three children in a row. With one
    caller, it has 500 steps, 200 children in a row, or a fan-out of 1,000 children, which also runs as plain Ray tasks.

    The systems take turns in rounds. A ratio is the median of the rounds, and is inconclusive if their range includes 1.
    Restate runs in a network namespace that has only loopback, because it checks for updates when it starts.
    """
    return {"workloads": _chosen("--workloads", workloads, CALL_WORKLOADS)}


@_benchmark("failover")
def failover(
    kills: Annotated[int, _count("Number of consecutive kills.", limits.KILLS_MAX)] = 20,
    kill: Annotated[VictimRole, option("session|store|supervisor", "Process to kill.")] = VictimRole.session,
    pause: Annotated[bool, flag("Suspend the process for 3 s (SIGSTOP) instead of a kill.", "--pause")] = False,
    partitions: Partitions = None,
) -> None:
    """Measure how long sends stall when a process is killed, by repeating kill -9 while one client keeps sending.

    A stall lasts from the kill to the first ack of a message submitted after it, in the killed process's partition. With
    --address, the processes of that running system are killed, and Ray restarts them.
    """


@_benchmark("scale", without=("address",))
def scale(
    machines: Annotated[
        str | None, option("N,…", "Machine counts to compare (default: 3,6,12; on a cluster, up to all).")
    ] = None,
    cores: Annotated[
        float | None, option("N", "Cores of each simulated machine, or 0 for no cap (default: what fits).")
    ] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", (*SCALE_WORKLOADS, BULK))] = None,
    seconds: Annotated[int, _duration("Duration of each turn.")] = SCALE_SECONDS,
    rounds: Annotated[
        int, typer.Option("--rounds", "--repeats", metavar="N", min=1, max=limits.ROUNDS_MAX, help=ROUNDS_HELP)
    ] = ROUNDS,
    control: Annotated[
        bool, flag("Also run separate small systems at once, and report the efficiency beside them.", "--control")
    ] = False,
) -> Overrides:
    """Measure what more machines gain for waiting sends, actor calls and pipelined sends. This takes about ten minutes.

    Each machine has a partition, a store, a worker and a client. On a Ray cluster of several machines, it uses those.
    Otherwise they are simulated: control groups cap each one's processor time. The systems take turns in rounds. A ratio is the
    median of the rounds, and is inconclusive if their range includes 1.

    Simulated machines slow each other down. With --control, separate systems of the smallest size then run at the same time, on
    as many machines as the largest system. The efficiency is the largest system's rate, divided by their total.

    The workload `pipelined` uses `post`, and `bulk` uses `post_many`. The latter runs only if --workloads names it.
    """
    if cores and not cores >= limits.MACHINE_CORES_MIN:
        raise UsageError(f"--cores {cores:g}: must be at least {limits.MACHINE_CORES_MIN}, or 0 for no cap")
    counts = {int(part) if part.strip().isdecimal() else 0 for part in (machines or "").split(",")}
    if machines is not None and not all(1 <= count <= limits.MACHINES_MAX for count in counts):
        raise UsageError(
            f"--machines {machines!r}: must be comma-separated numbers from 1 to {limits.MACHINES_MAX}, like 3,6,12"
        )
    return {
        "machines": None if machines is None else sorted(counts),
        "workloads": SCALE_WORKLOADS if workloads is None else _chosen("--workloads", workloads, (*SCALE_WORKLOADS, BULK)),
    }


@_benchmark("peers", without=("address",))
def peers(
    peers: Annotated[str | None, _names("Run only these systems", PEERS)] = None,
    configurations: Annotated[str | None, _names("Run only these configurations of the peers", PEER_CONFIGURATIONS)] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", PEER_WORKLOADS)] = None,
    seconds: TotalSeconds = 6,
    warm_up: Annotated[int | None, _duration("Warm-up time (default: a third of --seconds; Kafka: at least 45 s).")] = None,
    rounds: RoundCount = ROUNDS,
) -> Overrides:
    """Run the same verified workloads on trilogue and on NATS, Kafka and Redis, if installed.

    Each system is started on loopback with three copies, once in its default configuration and once configured to sync to disk.
    All run at once, and take turns in rounds. A ratio is their median, and is inconclusive if their range includes 1.

    In `bulk`, `chat` and `orders`, each client uses its own call for many messages. The chat has many senders, and each order
    is a short session whose events have a header. The `read-` workloads read those messages back. The output names each call.

    Servers are found on the PATH, or through NATS_SERVER, KAFKA_HOME and REDIS_SERVER. If a server is missing, its install
    command is printed.
    """
    return {
        "peers": None if peers is None else _chosen("--peers", peers, PEERS),
        "configurations": _chosen("--configurations", configurations, PEER_CONFIGURATIONS),
        "workloads": _chosen("--workloads", workloads, PEER_WORKLOADS),
    }


@_benchmark("chat")
def chat(
    workloads: Annotated[str | None, _names("Run only these workloads", (*CHAT_WORKLOADS, NEIGHBOURS))] = None,
    seconds: Annotated[
        int | None, _duration(f"Duration of each workload (default: {CHAT_SECONDS}; {NEIGHBOURS}: {NEIGHBOURS_SECONDS}).")
    ] = None,
    processes: Annotated[
        int | None, _count("Client processes that share the callers (default: one per machine).", limits.CALLER_PROCESSES_MAX)
    ] = None,
    partitions: Partitions = None,
    address: Address = None,
) -> Overrides:
    """Measure rate and latency for callers that wait for each response, as most applications do.

    There are four closed loops: 1 caller, 64 callers, 256 callers on 10,000 new sessions, and 64 callers that send and then
    read the last 20 messages. On a Ray cluster, the system and the client processes are spread over its machines.

    The workload `neighbours` runs only if --workloads names it alone, and on a new system. It measures a light user's latency
    beside each of six heavy users. It takes about three minutes, and up to 12 GiB of disk for messages of 1 MiB.
    """
    chosen = [*CHAT_WORKLOADS] if workloads is None else _chosen("--workloads", workloads, (*CHAT_WORKLOADS, NEIGHBOURS))
    if NEIGHBOURS in chosen and address is not None:
        raise UsageError(f"the workload {NEIGHBOURS} overloads its system, so it starts its own: leave out --address")
    if NEIGHBOURS in chosen and len(chosen) > 1:
        raise UsageError(f"the workload {NEIGHBOURS} needs a system of its own: name it alone, and the others in another run")
    return {"workloads": chosen, "seconds": seconds or (NEIGHBOURS_SECONDS if NEIGHBOURS in chosen else CHAT_SECONDS)}


@_benchmark("handlers", without=("address",))
def handlers(
    messages: Messages = 500_000,
    sessions: Sessions = 64,
    probes: Annotated[int, _count("Messages to time one by one, with and without handlers.", 100_000, 2)] = 2_000,
    kills: Annotated[int, _count("Number of consecutive worker kills.", limits.KILLS_MAX)] = 5,
    seconds: Annotated[int, _duration("Duration of the idle measurement.")] = 10,
) -> None:
    """Compare handlers with plain sends: rate, latency, worker failover, restart time, memory and idle CPU use.

    Each session's state is compared with the messages that were sent to it.
    """


@_benchmark("at_rest", without=("address", "plot"))
def idle(
    seconds: Annotated[int, _duration("Duration of the measurement.")] = 60,
    after: Annotated[int, _duration("Delay between the initial traffic and the measurement.", least=0)] = 10,
    partitions: Annotated[int, _count("Number of partitions.", PARTITIONS_MAX)] = 4,
) -> None:
    """Measure the CPU use of an idle system, compared with the same number of empty Ray actors."""


@_benchmark("at_rest", without=("address",))
def sessions(
    sessions: Annotated[int, _count("Number of sessions.", limits.SESSIONS_MAX, limits.IDLE_SESSIONS_MIN)] = 1_000_000,
    body_bytes: BodyBytes = 256,
) -> None:
    """Measure the cost of a million idle sessions: memory, restart time and the latency of a cold session.

    Each session gets three messages. Then all processes are killed (kill -9) and restarted.
    """


@_benchmark("redis_recipe", without=("address",))
def redis_recipe(
    messages: Messages = 100_000,
    sessions: Sessions = 64,
    body_bytes: BodyBytes = 256,
    crashes: Annotated[
        int, _count("Number of sender kills in the second run, or 0 to skip that run.", limits.KILLS_MAX, 0)
    ] = 40,
    compare: Annotated[bool, flag("Measure trilogue with the same load right afterwards, and show both.", "--compare")] = False,
) -> None:
    """Measure the Redis recipe that trilogue replaces: SET NX EX 86400, INCR, XADD, on a private server.

    The messages are sent with redis-py, then read back and verified like trilogue's. A second, small run repeatedly kills the
    sender, resends the messages that got no response, and counts the messages that are permanently lost.
    """


def _ray_to_join(named: str | None, scenario: str, restate: Path | None) -> str | None:
    """Return the Ray that --ray-address or RAY_ADDRESS names, or None if the benchmark starts its own.

    If the benchmark needs a Ray of its own, the option raises `UsageError`. The variable only gets a notice, because a Ray job
    always has it.
    """
    if named == "":
        raise UsageError("--ray-address is empty: give HOST:PORT of Ray's head, or auto")
    if not (ray_address := named or os.environ.get("RAY_ADDRESS")):
        return None
    if scenario in ON_THIS_MACHINE:
        reason = f"`bench {scenario}` watches or signals the system's processes"
    elif restate is not None:
        reason = "--restate compares two systems on the same disk"
    else:
        return ray_address
    if named is not None:
        raise UsageError(f"{reason}, so it runs on this machine alone: leave out --ray-address")
    write_lines(f"trilogue: {reason}, so it runs on this machine alone, and not on the Ray at {ray_address}", stderr=True)
    return None


def _run(
    module: str,
    scenario: str,
    *,
    data: Path | None,
    json: Path | None,
    plot: Path | None = None,
    seed: int = DEFAULT_SEED,
    address: str | None = None,
    partitions: int | None = None,
    ray_address: str | None,
    timeout: float,
    **options: Any,
) -> None:
    """Validate the options, run the scenario, report the result, and exit with 1 if verification failed."""
    for name, given in (("--data", data), ("--partitions", partitions), ("--ray-address", ray_address)):
        if address is not None and given:
            raise UsageError(f"{name} applies only to a system that the benchmark starts: leave it out, or leave out --address")
    if plot is not None and plot.suffix.lower() not in (".png", ".svg"):
        raise UsageError(f"--plot {plot}: end the name in .png or .svg")
    for name, file in (("--json", json), ("--plot", plot)):
        # A benchmark takes long, so check the output paths before it starts.
        if file is not None and not os.access(file.parent, os.W_OK):
            raise UsageError(f"{name} {file}: {file.parent} is not a writable directory")
        if file is not None and file.exists() and not (file.is_file() and os.access(file, os.W_OK)):
            raise UsageError(f"{name} {file}: it exists and is not a writable file")

    from trilogue.bench.harness.runner import Bench
    from trilogue.bench.harness.system import SystemOptions, own_environment
    from trilogue.bench.output import plots
    from trilogue.bench.output.report import Progress, show, with_conditions, write_json
    from trilogue.cli.console import OutputConsole

    state = "no result was written" + ("" if address is not None else ", and the measured system has been stopped")
    ray_address = None if address is not None else _ray_to_join(ray_address, scenario, options.get("restate"))
    system_options = SystemOptions(address, data, partitions or 1, ray_address, timeout_s=timeout)
    with (
        own_environment(system_options),
        Progress() as progress,
        reporting_interruption("measuring", lambda: f"it was {progress.now}; {state}"),
    ):
        function = getattr(importlib.import_module(f"trilogue.bench.scenarios.{module}"), scenario)
        bench = Bench(system_options, seed, progress)
        outcome = with_conditions(function(bench, **options), bench.problems.values())
    # Write the files first, because printing fails if stdout has been closed.
    if json is not None:
        write_json(outcome.result, json)
    if plot is not None:
        plots.save(outcome, plot)
    console = OutputConsole(highlight=True)
    show(outcome, console)
    for file in (json, plot):
        if file is not None:
            console.print(f"wrote {file}", style="dim", highlight=False, soft_wrap=True)
    raise typer.Exit(1 if outcome.failed else 0)
