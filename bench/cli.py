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
from trilogue.cli.commands.options import Commands, bytes_option, named_path, seconds_option
from trilogue.cluster.terminal import reporting_interruption, write_lines

DEFAULT_SEED = 1
MAIN_BENCHMARKS = ("throughput", "calls", "failover", "scale", "peers")
THROUGHPUT_SECONDS = 20
PICTURES = (".png", ".svg")
CHAT_WORKLOADS = ("lone", "callers", "new-sessions", "history", "open-loop")
NEIGHBOURS = "neighbours"
CHAT_SECONDS = 6
NEIGHBOURS_SECONDS = 8
COUNTER_WORKLOADS = ("lone", "callers", "read-only", "new-actors")
WORKFLOW_WORKLOADS = ("one-step", "five-steps", "three-children", "lone-steps", "lone-children", "fan-out")
CALL_WORKLOADS = (*COUNTER_WORKLOADS, *WORKFLOW_WORKLOADS)
GROWING_CHAT = "growing-chat"
GROWING_CHAT_TURNS = 100_000
MEMBERS = 5_000
SCALE_WORKLOADS = ("sends", "calls", "pipelined")
BULK = "bulk"
SCALE_SECONDS = 4
ROUNDS = 6
SCALE_PARTITIONS = "1,2,4,8"
SCALE_MESSAGES = 600_000
SCALE_SESSIONS = 256
ON_THIS_MACHINE = ("failover", "handlers", "idle", "peers", "sessions")  # They signal or watch the actors' processes.
PEERS = ("trilogue", "nats", "kafka", "redis")
PEER_CONFIGURATIONS = ("default", "syncing")
REAL_TRAFFIC = ("read-bulk", "chat", "read-chat", "orders", "read-orders")
PEER_WORKLOADS = ("lone", "callers", "new-sessions", "history", "pipelined", "failover", "cold-reads", BULK, *REAL_TRAFFIC)


class _Benchmarks(TyperGroup):
    """Lists the benchmarks that size a system before those that measure its parts."""

    # The types of the arguments come from Click or from Typer's copy of it, depending on the version.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        others = [name for name in self.commands if name not in MAIN_BENCHMARKS]
        width = max(map(len, self.commands))
        for title, names in (("Size and compare a system", MAIN_BENCHMARKS), ("Measure one part", others)):
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), self.commands[name].get_short_help_str()) for name in names])


app = Commands(
    name="bench",
    cls=_Benchmarks,
    help="Run benchmarks. Each one also checks for lost, duplicated and reordered messages.",
    no_args_is_help=True,
)


def _count(what: str, highest: int | None = None, lowest: int = 1) -> Any:
    return typer.Option(metavar="N", min=lowest, max=highest, help=what)


def _seconds(what: str, lowest: int = 1) -> Any:
    return seconds_option(what, least=lowest, whole=True)


def _file(what: str, metavar: str = "FILE") -> Any:
    return typer.Option(metavar=metavar, parser=named_path, help=what)


def _names(what: str, known: Sequence[str]) -> Any:
    return typer.Option(metavar="NAME,…", help=f"{what}, separated by commas: {', '.join(known)}.")


def _chosen(option: str, given: str | None, known: Sequence[str]) -> list[str]:
    """Return the names that the option lists, or all names if it is not given. Raises `UsageError` for an unknown name."""
    names = list(known) if given is None else [name.strip() for name in given.split(",")]
    for name in names:
        if name not in known:
            raise UsageError(f"{option}: {name!r} is not one of {', '.join(known)}")
    return [name for name in known if name in names]


def _counts(option: str, given: str, highest: int, example: str) -> list[int]:
    """Return the numbers that the option lists. Raises `UsageError`."""
    counts = [int(part) if part.strip().isdecimal() else 0 for part in given.split(",")]
    if not all(1 <= count <= highest for count in counts):
        raise UsageError(f"{option} {given!r}: must be comma-separated numbers from 1 to {highest}, like {example}")
    return counts


def _first_given(**options: object) -> str | None:
    return next((f"--{name}" for name, value in options.items() if value is not None), None)


def _duration(what: str) -> Any:
    return seconds_option(what, least=1, most=limits.WORKLOAD_S_MAX, whole=True)


TotalSeconds = Annotated[
    int, _duration(f"Duration of each workload, divided among the rounds in turns of at least {limits.TURN_S_MIN} s.")
]
ROUNDS_HELP = "Number of rounds. In each, every system has one turn at each workload."
RoundCount = Annotated[int, _count(ROUNDS_HELP, limits.ROUNDS_MAX)]
Messages = Annotated[int, _count("Number of messages to measure.", limits.MESSAGES_MAX)]
Sessions = Annotated[int, _count("Number of sessions to send to.", limits.SESSIONS_MAX)]
BodyBytes = Annotated[int, bytes_option("Size of each body.", least=limits.BODY_BYTES_MIN, most=limits.BODY_BYTES_MAX)]
Partitions = Annotated[int | None, _count("Number of partitions (default: 1).", PARTITIONS_MAX)]
STORE = "Keep one of the three copies on this Redis server: redis://HOST:PORT/DB."
Stores = Annotated[list[str] | None, typer.Option(metavar="URL", help=STORE)]
Seed = Annotated[int, typer.Option(help="Random seed for the messages and their order.")]
ADDRESS = "Measure this running system, within half of its free space, and delete the sessions afterwards."
Address = Annotated[str | None, typer.Option(metavar="HOST:PORT", help=ADDRESS)]
COMMON_OPTIONS = [
    inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)
    for name, annotation, default in (
        ("seed", Seed, DEFAULT_SEED),
        ("address", Address, None),
        ("data", Annotated[Path | None, _file("Directory for the temporary files of the measured system.", "DIR")], None),
        ("json", Annotated[Path | None, _file("Write the result as one JSON object.")], None),
        ("plot", Annotated[Path | None, _file("Plot the result to a .png or .svg file.")], None),
    )
]
type Overrides = dict[str, Any]
type Declaration = Callable[..., Overrides | None]


class VictimRole(StrEnum):
    """The kind of actor that `failover` kills."""

    session = "session"
    store = "store"
    supervisor = "supervisor"


def _benchmark(module: str, without: Sequence[str] = ()) -> Callable[[Declaration], object]:
    """Register a command that runs the function of the same name in `module`.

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


@_benchmark("scenarios.throughput")
def throughput(
    rate: Annotated[
        int | None, _count("Messages per second (default: as many as the client can send).", limits.RATE_PER_S_MAX)
    ] = None,
    seconds: Annotated[int | None, _duration(f"How long to send (default: {THROUGHPUT_SECONDS} s).")] = None,
    messages: Annotated[int | None, _count("Send this many messages, instead of --seconds.", limits.MESSAGES_MAX)] = None,
    body_bytes: BodyBytes = 256,
    sessions: Sessions = 64,
    skew: Annotated[
        float, typer.Option(metavar="S", help="The k-th session gets a share of 1/k^S: 0 is even, and 1 is Zipf's law.")
    ] = 0.0,
    partitions: Partitions = None,
    outbox: Annotated[
        str, typer.Option("--outbox", metavar="memory|FILE", help="Where the client keeps unacked messages.")
    ] = "memory",
    store: Stores = None,
    follow: Annotated[
        bool, typer.Option("--follow", help="Time and verify a pattern reader of all sessions too, as --rate does.")
    ] = False,
    bulk: Annotated[
        bool,
        typer.Option("--bulk", help=f"Use post_many, with up to {limits.BURST_MESSAGES} messages each, instead of post."),
    ] = False,
) -> Overrides:
    """Measure the rate and latency of one client's messages, at the maximum or with your own rate, size and skew.

    With --rate, messages are due at random moments, and are sent whether or not earlier ones are acked. The times up to the ack
    and up to a pattern reader count from when each message was due, so a stall shows in all the messages that it delays.

    The messages may take half of the free disk space. A run at the maximum rate ends there, and a larger load is refused.
    """
    if messages is not None and seconds is not None:
        raise UsageError("--messages and --seconds both say when to stop: leave one out")
    if not 0 <= skew <= limits.SKEW_MAX:
        raise UsageError(f"--skew {skew:g}: must be from 0 to {limits.SKEW_MAX:g}")
    seconds = seconds or THROUGHPUT_SECONDS
    if rate is not None and messages is None and rate * seconds > limits.MESSAGES_MAX:
        raise UsageError(f"--rate {rate} for {seconds} s exceeds {limits.MESSAGES_MAX:,} messages: lower it, or --seconds")
    return {"seconds": seconds, "follow": follow or rate is not None}


@_benchmark("scenarios.throughput")
def latency(messages: Messages = 5_000, partitions: Partitions = None, store: Stores = None) -> None:
    """Measure the time from send to ack (three disks) with one message in flight."""


@_benchmark("scenarios.chat")
def chat(
    workloads: Annotated[str | None, _names("Run only these workloads", (*CHAT_WORKLOADS, NEIGHBOURS))] = None,
    seconds: Annotated[
        int | None, _duration(f"Duration of each workload (default: {CHAT_SECONDS}; {NEIGHBOURS}: {NEIGHBOURS_SECONDS}).")
    ] = None,
    processes: Annotated[
        int | None, _count("Client processes that share the callers (default: one per machine).", limits.CALLER_PROCESSES_MAX)
    ] = None,
    partitions: Partitions = None,
    seed: Seed = DEFAULT_SEED,
    address: Address = None,
) -> Overrides:
    """Measure rate and latency for callers that wait for each response, as most applications do.

    Four closed loops run first: 1 caller, 64 callers, 256 callers on 10,000 new sessions, and 64 callers that send and then
    read the last 20 messages. Open loops follow, at 10, 50 and 80 % of the rate that 64 callers reached. An open loop sends on
    a schedule without waiting, and its latency counts from each send's scheduled time.

    The workload `neighbours` runs only if --workloads names it, and on a new system of its own. It measures a light user's
    latency beside each of six heavy users. It takes about three minutes, and up to 12 GiB of disk for messages of 1 MiB.

    If RAY_ADDRESS is set, as in a Ray job, the system and the client processes are spread over that Ray cluster.
    """
    chosen = [*CHAT_WORKLOADS] if workloads is None else _chosen("--workloads", workloads, (*CHAT_WORKLOADS, NEIGHBOURS))
    if NEIGHBOURS in chosen and address is not None:
        raise UsageError(f"the workload {NEIGHBOURS} overloads its system, so it starts its own: leave out --address")
    return {
        "workloads": [name for name in chosen if name != NEIGHBOURS],
        "seconds": seconds or CHAT_SECONDS,
        "neighbours_seconds": (seconds or NEIGHBOURS_SECONDS) if NEIGHBOURS in chosen else None,
    }


@_benchmark("peers.comparison", without=("address",))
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


@_benchmark("scenarios.calls", without=("seed", "address"))
def calls(
    restate: Annotated[Path | None, _file("Also run the workloads on one node of this restate-server binary.")] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", (*CALL_WORKLOADS, GROWING_CHAT))] = None,
    seconds: TotalSeconds = 6,
    processes: Annotated[int, _count("Client processes that share the callers.", limits.CALLER_PROCESSES_MAX)] = 1,
    partitions: Annotated[int, _count("Number of partitions.", PARTITIONS_MAX)] = 1,
    turns: Annotated[
        int | None, _count(f"Turns that fill the chat of {GROWING_CHAT} (default: {GROWING_CHAT_TURNS:,}).", limits.TURNS_MAX)
    ] = None,
    rounds: RoundCount = ROUNDS,
) -> Overrides:
    """Measure the rate and latency of calls to durable actors, and of their steps and child calls. Every result is checked.

    Four closed loops call counters: 1 caller, 64 callers on 64 actors, read-only calls to those actors, and 256 callers on
    10,000 new actors. As a baseline, they also run on one plain Ray actor, which stores nothing.

    Six more call a new actor each time. With 64 callers, a call has one step, five steps, or three children in a row. With one
    caller, it has 500 steps, 200 children in a row, or a fan-out of 1,000 children, which also runs as plain Ray tasks.

    The systems take turns in rounds. A ratio is the median of the rounds, and is inconclusive if their range includes 1.
    Restate runs in a network namespace that has only loopback, because it checks for updates when it starts.

    The workload `growing-chat` runs only if --workloads names it, and takes several minutes. It compares calls to an almost
    empty chat with calls to a long one, and measures how long a new worker takes to load the long one.
    """
    chosen = [*CALL_WORKLOADS] if workloads is None else _chosen("--workloads", workloads, (*CALL_WORKLOADS, GROWING_CHAT))
    if turns is not None and GROWING_CHAT not in chosen:
        raise UsageError(f"--turns applies only to the workload {GROWING_CHAT}: add --workloads {GROWING_CHAT}")
    return {"workloads": chosen, "turns": turns or GROWING_CHAT_TURNS}


@_benchmark("scenarios.scale", without=("address",))
def scale(
    machines: Annotated[
        str | None, typer.Option(metavar="N,…", help="Machine counts to compare (default: 3,6,12; on a cluster, up to all).")
    ] = None,
    cores: Annotated[
        float | None, typer.Option(metavar="N", help="Cores of each simulated machine, or 0 for no cap (default: what fits).")
    ] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", (*SCALE_WORKLOADS, BULK))] = None,
    seconds: Annotated[int | None, _duration(f"Duration of each turn (default: {SCALE_SECONDS}).")] = None,
    repeats: Annotated[
        int, typer.Option("--repeats", "--rounds", metavar="N", min=1, max=limits.ROUNDS_MAX, help=ROUNDS_HELP)
    ] = ROUNDS,
    partitions: Annotated[
        str | None, typer.Option(metavar="N,…", help=f"Compare these partition counts instead (default: {SCALE_PARTITIONS}).")
    ] = None,
    nodes: Annotated[int | None, _count("Nodes of a simulated Ray cluster on this machine.", limits.NODES_MAX)] = None,
    messages: Annotated[
        int | None, _count(f"Messages in all rounds (default: {SCALE_MESSAGES:,}).", limits.MESSAGES_MAX)
    ] = None,
    sessions: Annotated[int | None, _count(f"Sessions to send to (default: {SCALE_SESSIONS}).", limits.SESSIONS_MAX)] = None,
    processes: Annotated[
        int | None, _count("Client processes that share the load (default: one per machine).", limits.CALLER_PROCESSES_MAX)
    ] = None,
    control: Annotated[
        bool, typer.Option("--control", help="Also run separate small systems at once, and report the efficiency beside them.")
    ] = False,
) -> Overrides:
    """Measure what more machines gain for waiting sends, actor calls and pipelined sends. This takes about ten minutes.

    Each machine has a partition, a store, a worker and a client. If RAY_ADDRESS names a Ray cluster of several machines, it
    uses those. Otherwise, also on a Ray of one machine, they are simulated: control groups cap each one's processor time.
    The systems take turns in rounds. A ratio is the median of the rounds, and is inconclusive if their range includes 1.

    Simulated machines slow each other down. With --control, separate systems of the smallest size then run at the same time, on
    as many machines as the largest system. The efficiency is the largest system's rate, divided by their total.

    With --partitions, --nodes, --messages, --sessions or --processes, it measures CPU time per message by partition count
    instead, with the same pipelined load on a system for each count.

    The workload `pipelined` uses `post`, and `bulk` uses `post_many`. The latter runs only if --workloads names it. By
    partition count, --workloads may name one of these two.
    """
    chosen = [*SCALE_WORKLOADS] if workloads is None else _chosen("--workloads", workloads, (*SCALE_WORKLOADS, BULK))
    if chosen in (["pipelined"], [BULK]):
        workloads = None  # Both comparisons have these.
    by_machines = _first_given(machines=machines, cores=cores, workloads=workloads, seconds=seconds, control=control or None)
    by_partitions = _first_given(partitions=partitions, nodes=nodes, messages=messages, sessions=sessions, processes=processes)
    if by_machines and by_partitions:
        raise UsageError(
            f"{by_machines} is for comparing machines, and {by_partitions} for comparing partitions: leave one out"
        )
    if cores and not cores >= limits.MACHINE_CORES_MIN:
        raise UsageError(f"--cores {cores:g}: must be at least {limits.MACHINE_CORES_MIN}, or 0 for no cap")
    messages, sessions = messages or SCALE_MESSAGES, sessions or SCALE_SESSIONS
    if processes is not None and processes > min(messages, sessions):
        raise UsageError(f"--processes {processes}: each needs a session and a message, so raise --sessions and --messages")
    counts = _counts("--partitions", SCALE_PARTITIONS if partitions is None else partitions, PARTITIONS_MAX, SCALE_PARTITIONS)
    return {
        "machines": None if machines is None else sorted({*_counts("--machines", machines, limits.MACHINES_MAX, "3,6,12")}),
        "workloads": chosen,
        "seconds": seconds or SCALE_SECONDS,
        "counts": counts if by_partitions else None,
        "partitions": None,
        "nodes": nodes or 1,
        "messages": messages,
        "sessions": sessions,
    }


@_benchmark("scenarios.failover")
def failover(
    kills: Annotated[int, _count("Number of consecutive kills.", limits.KILLS_MAX)] = 20,
    kill: Annotated[VictimRole, typer.Option(metavar="session|store|supervisor", help="Process to kill.")] = VictimRole.session,
    pause: Annotated[bool, typer.Option("--pause", help="Suspend the process for 3 s (SIGSTOP) instead of a kill.")] = False,
    partitions: Partitions = None,
) -> None:
    """Measure how long sends stall when a process is killed, by repeating kill -9 while one client keeps sending.

    A stall lasts from the kill to the first ack of a message submitted after it, in the killed process's partition. With
    --address, the processes of that running system are killed, and Ray restarts them.
    """


@_benchmark("scenarios.divide", without=("address",))
def divide(
    messages: Annotated[int, _count("Number of messages that are stored first.", limits.MESSAGES_MAX)] = 400_000,
    body_bytes: BodyBytes = 256,
    to: Annotated[int, _count("Number of partitions to grow to, from one.", PARTITIONS_MAX)] = 2,
) -> None:
    """Measure the pause and the duration of adding partitions, while one client keeps sending."""


@_benchmark("scenarios.fanout")
def fanout(
    readers: Annotated[int, _count("Number of readers of the session.", limits.READERS_MAX)] = 1_000,
    processes: Annotated[int, _count("Number of reader processes.", limits.READER_PROCESSES_MAX)] = 10,
    messages: Messages = 20_000,
    body_bytes: BodyBytes = 256,
    rate: Annotated[int, _count("Messages per second, or 0 to match the slowest reader.", limits.RATE_PER_S_MAX, 0)] = 0,
) -> None:
    """Measure deliveries per second from one session to many readers, and the lag of the slowest reader.

    Each reader checks that it gets each message once, in order, with the right body.
    """


@_benchmark("scenarios.fanout")
def catchup(
    messages: Annotated[int, _count("The reader's backlog, in messages.", limits.MESSAGES_MAX)] = 1_000_000,
    body_bytes: BodyBytes = 256,
    rate: Annotated[int, _count("The writer's messages per second.", limits.RATE_PER_S_MAX)] = 1_000,
) -> None:
    """Measure how fast a lagging reader catches up, and the effect on a writer to the same session."""


@_benchmark("scenarios.bulk_reads", without=("plot",))
def table(
    messages: Annotated[int, _count("Number of messages in the session.", limits.MESSAGES_MAX)] = 1_000_000,
    body_bytes: BodyBytes = 256,
) -> None:
    """Measure how fast one session's history is read into an Arrow table from a warm store."""


@_benchmark("scenarios.bulk_reads", without=("plot",))
def export(
    messages: Messages = 10_000_000, sessions: Sessions = 64, body_bytes: BodyBytes = 256, partitions: Partitions = None
) -> None:
    """Measure the speed and memory use of a full export to Parquet. Ten million messages need 20 GB of disk."""


@_benchmark("scenarios.handlers", without=("address",))
def handlers(
    messages: Messages = 500_000,
    sessions: Sessions = 64,
    probes: Annotated[int, _count("Messages to time in each of the three latency tests.", 100_000, 2)] = 2_000,
    kills: Annotated[int, _count("Number of consecutive worker kills.", limits.KILLS_MAX)] = 5,
    seconds: Annotated[int, _seconds("Duration of the idle measurement.")] = 10,
) -> None:
    """Compare handlers with plain sends: rate, latency, worker failover, restart time, memory and idle CPU use.

    Each session's state is compared with the messages that were sent to it.
    """


@_benchmark("scenarios.gateway", without=("seed", "address"))
def gateway(
    messages: Annotated[int, _count("Number of POSTs, and of plain sends, to time.", 100_000)] = 5_000,
    idle: Annotated[int, _count("Number of idle readers, each on its own session.", 15_000)] = 2_000,
    readers: Annotated[int, _count("Number of readers in the fan-out test.", 15_000)] = 1_000,
    sessions: Annotated[int, _count("Number of sessions in each request for unread counts.", 10_000)] = 10_000,
    seconds: Annotated[int, _seconds("Duration of the idle measurement.")] = 30,
    messenger: Annotated[bool, typer.Option("--messenger", help="Run the messenger workload instead of the others.")] = False,
    members: Annotated[
        int | None,
        _count(f"Connected members of the messenger (default: {MEMBERS:,}).", limits.MEMBERS_MAX, limits.MEMBERS_STEP),
    ] = None,
) -> Overrides:
    """Measure the HTTP gateway: POST versus a plain send, idle readers, fan-out and unread counts.

    With --messenger, each member has 50 granted rooms of 10 members, and one /v1/sync stream. Runs with all members and with a
    tenth of them alternate. At the end, all reconnect at once while messages are sent, and up to 2,000 share one more room.
    Every member must receive each message of her rooms once, and in order. This takes several minutes.
    """
    if members is not None and not messenger:
        raise UsageError("--members applies only to the messenger workload: add --messenger")
    if members is not None and members % limits.MEMBERS_STEP:
        raise UsageError(f"--members {members}: must be a multiple of {limits.MEMBERS_STEP}, so that a tenth fills whole rooms")
    return {"members": members or MEMBERS}


@_benchmark("scenarios.idle", without=("address", "plot"))
def idle(
    seconds: Annotated[int, _seconds("Duration of the measurement.")] = 60,
    after: Annotated[int, _seconds("Delay between the initial traffic and the measurement.", lowest=0)] = 10,
    partitions: Annotated[int, _count("Number of partitions.", PARTITIONS_MAX)] = 4,
) -> None:
    """Measure the CPU use of an idle system, compared with the same number of empty Ray actors."""


@_benchmark("scenarios.sessions", without=("address",))
def sessions(
    sessions: Annotated[int, _count("Number of sessions.", limits.SESSIONS_MAX, limits.IDLE_SESSIONS_MIN)] = 1_000_000,
    body_bytes: BodyBytes = 256,
) -> None:
    """Measure the cost of a million idle sessions: memory, restart time and the latency of a cold session.

    Each session gets three messages. Then all processes are killed (kill -9) and restarted.
    """


@_benchmark("scenarios.sessions", without=("address",))
def finding(
    sessions: Annotated[
        int, _count("Number of sessions, and also of messages in the session used for seeking.", limits.SESSIONS_MAX, 1_000)
    ] = 1_000_000,
    partitions: Partitions = None,
) -> None:
    """Measure the time to list 100 of a million sessions by prefix, and to seek to a timestamp among a million messages.

    Both times are compared with a plain send. They are also measured with a tenth as many sessions and messages.
    """


@_benchmark("scenarios.replay")
def replay(
    file: Annotated[Path, typer.Argument(metavar="FILE", parser=named_path, help="A conversation: .jsonl or .jsonl.gz.")],
    partitions: Partitions = None,
) -> None:
    """Replay a recorded conversation with all its senders, read it back, and compare it with the file.

    Each line of the file is {"session", "sender", "sent_at", "text"}; sent_at is milliseconds since 1970.
    """


@_benchmark("scenarios.floor", without=("address",))
def floor() -> None:
    """Measure the floor, this machine's baseline: blocking sockets, three receivers, one fdatasync per frame."""


@_benchmark("scenarios.redis_recipe", without=("address",))
def redis_recipe(
    messages: Messages = 100_000,
    sessions: Sessions = 64,
    body_bytes: BodyBytes = 256,
    wait: Annotated[
        int, _count("Start N replicas, and WAIT for them before a message counts as stored.", limits.REPLICAS_MAX, 0)
    ] = 0,
    crashes: Annotated[
        int, _count("Number of sender kills in the second run, or 0 to skip that run.", limits.KILLS_MAX, 0)
    ] = 40,
    compare: Annotated[
        bool, typer.Option("--compare", help="Measure trilogue with the same load right afterwards, and show both.")
    ] = False,
) -> None:
    """Measure the Redis recipe that trilogue replaces: SET NX EX 86400, INCR, XADD (and WAIT), on a private server.

    The messages are sent with redis-py, then read back and verified like trilogue's. A second, small run repeatedly kills the
    sender, resends the messages that got no response, and counts the messages that are permanently lost.
    """


def _ray_to_join(scenario: str, nodes: int, restate: Path | None) -> str | None:
    """Return RAY_ADDRESS, or None if the benchmark starts a Ray of its own. Print a notice if RAY_ADDRESS is ignored."""
    if not (ray_address := os.environ.get("RAY_ADDRESS")):
        return None
    if scenario in ON_THIS_MACHINE:
        reason = f"`bench {scenario}` watches or signals the system's processes"
    elif nodes > 1:
        reason = "--nodes simulates a Ray cluster"
    elif restate is not None:
        reason = "--restate compares two systems on the same disk"
    else:
        return ray_address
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
    nodes: int = 1,
    store: list[str] | None = None,
    **options: Any,
) -> None:
    """Validate the options, run the scenario, report the result, and exit with 1 if verification failed."""
    for option, given in (("--data", data), ("--partitions", partitions), ("--store", store)):
        if address is not None and given:
            raise UsageError(
                f"{option} applies only to a system that the benchmark starts: leave it out, or leave out --address"
            )
    if len(store or ()) > limits.COPIES or not all(url.startswith(("redis://", "rediss://")) for url in store or ()):
        raise UsageError(f"--store: give at most {limits.COPIES}, each as redis://HOST:PORT/DB or rediss://…")
    if plot is not None and plot.suffix.lower() not in PICTURES:
        raise UsageError(f"--plot {plot}: end the name in {' or '.join(PICTURES)}")
    for option, file in (("--json", json), ("--plot", plot)):
        # A benchmark takes long, so check the output paths before it starts.
        if file is not None and not os.access(file.parent, os.W_OK):
            raise UsageError(f"{option} {file}: {file.parent} is not a writable directory")
        if file is not None and file.exists() and not (file.is_file() and os.access(file, os.W_OK)):
            raise UsageError(f"{option} {file}: it exists and is not a writable file")

    from trilogue.bench.harness.measure import Bench
    from trilogue.bench.harness.system import SystemOptions, own_environment
    from trilogue.bench.output import plots
    from trilogue.bench.output.conditions import with_conditions
    from trilogue.bench.output.report import Progress, show, write_json
    from trilogue.cli.console import OutputConsole

    state = "no result was written" + ("" if address is not None else ", and the measured system has been stopped")
    ray_address = None if address is not None else _ray_to_join(scenario, nodes, options.get("restate"))
    system_options = SystemOptions(address, data, partitions or 1, nodes, store or (), ray_address)
    with (
        own_environment(system_options),
        Progress() as progress,
        reporting_interruption("measuring", lambda: f"it was {progress.now}; {state}"),
    ):
        function = getattr(importlib.import_module(f"trilogue.bench.{module}"), scenario)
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
