"""`trilogue bench …`: a command for each benchmark, with its options, their defaults and bounds.

A command hands its options to the function of its name in ``scenarios``, or in the module that it names. That is imported when
the command runs: `trilogue --help` stays quick. Exit codes: 0 measured and clean; 1 something was lost, duplicated, reordered
or acked by the wrong one, or it could not be measured; 2 wrong usage.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.bench import limits
from trilogue.cluster.commands.cli import named_path
from trilogue.cluster.commands.quantity_options import bytes_option, seconds_option
from trilogue.cluster.terminal import says

PICTURES = (".png", ".svg")
CHAT_WORKLOADS = ("lone", "callers", "new-sessions", "history", "open-loop")
CHAT_PARTITIONS = 4
PEERS = ("trilogue", "nats", "kafka", "redis")
PEER_CONFIGURATIONS = ("default", "syncing")
PEER_WORKLOADS = ("lone", "callers", "new-sessions", "history", "pipelined", "failover")

app = typer.Typer(
    name="bench",
    help="Measure, and verify while measuring: lost, duplicated and reordered stand beside every rate.",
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
    """Return the names that the option lists, or all if it is absent. Raises `UsageError` for an unknown name."""
    names = list(known) if given is None else [name.strip() for name in given.split(",")]
    for name in names:
        if name not in known:
            raise UsageError(f"{option}: {name!r} is not one of {', '.join(known)}")
    return [name for name in known if name in names]


def _duration(what: str) -> Any:
    return seconds_option(what, least=1, most=limits.WORKLOAD_S_MAX, whole=True)


WorkloadSeconds = Annotated[int, _duration("Duration of each workload.")]
Messages = Annotated[int, _count("How many messages are measured.", limits.MESSAGES_MAX)]
Sessions = Annotated[int, _count("How many sessions they go to.", limits.SESSIONS_MAX)]
BodyBytes = Annotated[int, bytes_option("Size of each body.", least=limits.BODY_BYTES_MIN, most=limits.BODY_BYTES_MAX)]
Partitions = Annotated[int | None, _count("Partitions of the system (1).", PARTITIONS_MAX)]
STORE = "One of the measured system's three copies is there: redis://HOST:PORT/DB."
Stores = Annotated[list[str] | None, typer.Option(metavar="URL", help=STORE)]
Seed = Annotated[int, typer.Option(help="Fixes what is sent, and in which order.")]
Address = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Measure this running system instead of one of its own.")
]
Data = Annotated[Path | None, _file("Where the measured system keeps its files for as long as it runs.", "DIR")]
Json = Annotated[Path | None, _file("Write the result as one JSON object.")]
Plot = Annotated[Path | None, _file("Draw the result: a .png or .svg file.")]


class Victim(StrEnum):
    """Whom `failover` kills."""

    session = "session"
    store = "store"
    supervisor = "supervisor"


@app.command(help="How many messages a second one client gets onto three disks, with a future for each.")
def throughput(
    messages: Messages = 500_000,
    sessions: Sessions = 64,
    body_bytes: BodyBytes = 256,
    partitions: Partitions = None,
    outbox: Annotated[
        str, typer.Option("--outbox", metavar="memory|FILE", help="Where the client keeps what is not acked.")
    ] = "memory",
    store: Stores = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("throughput", **locals())


@app.command(help="How long one message takes to three disks and back, with nothing else in flight.")
def latency(
    messages: Messages = 5_000,
    partitions: Partitions = None,
    store: Stores = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("latency", **locals())


@app.command(
    help="""Rate and latency for callers that wait for each response, as most applications do.

    Four closed loops: 1 caller, 64 callers, 256 callers on 10,000 new sessions, and 64 callers that send and then read the last
    20 messages. Then open loops at 10, 50 and 80 % of the rate of 64 callers, timed from the scheduled send.
    """
)
def chat(
    workloads: Annotated[str | None, _names("Run only these workloads", CHAT_WORKLOADS)] = None,
    seconds: WorkloadSeconds = 6,
    processes: Annotated[int, _count("Client processes that share the callers.", limits.CALLER_PROCESSES_MAX)] = 1,
    partitions: Annotated[int | None, _count(f"Partitions of the system ({CHAT_PARTITIONS}).", PARTITIONS_MAX)] = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run(
        "chat", module="chat", workloads=_chosen("--workloads", workloads, CHAT_WORKLOADS), seconds=seconds,
        processes=processes, partitions=partitions or (CHAT_PARTITIONS if address is None else None), seed=seed,
        address=address, data=data, json=json, plot=plot,
    )  # fmt: skip


@app.command(
    help="""The same verified work on trilogue and on the NATS, Kafka and Redis that are installed.

    Each system is started on loopback with three copies, in its default and its syncing configuration. Servers are found on the
    PATH, or through NATS_SERVER, KAFKA_HOME and REDIS_SERVER. A missing one is named with a command that installs it.
    """
)
def peers(
    peers: Annotated[str | None, _names("Run only these systems", PEERS)] = None,
    configurations: Annotated[str | None, _names("Run only these configurations of the peers", PEER_CONFIGURATIONS)] = None,
    workloads: Annotated[str | None, _names("Run only these workloads", PEER_WORKLOADS)] = None,
    seconds: WorkloadSeconds = 6,
    warm_up: Annotated[int | None, _duration("Warm-up of each system (a third of --seconds; for Kafka at least 45 s).")] = None,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run(
        "compare", module="peers.comparison", peers=None if peers is None else _chosen("--peers", peers, PEERS),
        configurations=_chosen("--configurations", configurations, PEER_CONFIGURATIONS),
        workloads=_chosen("--workloads", workloads, PEER_WORKLOADS), seconds=seconds, warm_up=warm_up, seed=seed, data=data,
        json=json, plot=plot,
    )  # fmt: skip


@app.command(help="What a message costs as the partitions grow in number: a fresh system for each count, the same load.")
def scale(
    partitions: Annotated[str, typer.Option("--partitions", metavar="1,2,4,8", help="The counts to compare.")] = "1,2,4,8",
    nodes: Annotated[int, _count("Nodes of a simulated Ray cluster on this machine.", limits.NODES_MAX)] = 1,
    messages: Messages = 300_000,
    sessions: Sessions = 256,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    counts = [int(part) if part.strip().isdecimal() else 0 for part in partitions.split(",")]
    if not all(1 <= count <= PARTITIONS_MAX for count in counts):
        raise UsageError(f"--partitions {partitions!r}: numbers from 1 to {PARTITIONS_MAX} with commas between, like 1,2,4,8")
    _run("scale", counts=counts, nodes=nodes, messages=messages, sessions=sessions, seed=seed, data=data, json=json, plot=plot)


@app.command(
    help="""How long messages wait when an actor is killed: kill -9 again and again, while one client does not stop sending.

    A stall lasts from the kill to the first ack of a message that was handed over afterwards, in the partition that the
    killed actor served. With --address, the actors of that running system are killed: Ray brings them back.
    """
)
def failover(
    kills: Annotated[int, _count("How many, one after another.", limits.KILLS_MAX)] = 20,
    kill: Annotated[Victim, typer.Option(metavar="session|store|supervisor", help="Whom to kill.")] = Victim.session,
    pause: Annotated[bool, typer.Option("--pause", help="Only stop it (SIGSTOP), and let it go on 3 seconds later.")] = False,
    partitions: Partitions = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("failover", **locals())


@app.command(
    help="""How many deliveries a second one session makes to many readers, and how far behind the slowest is.

    Each reader checks that it gets each message once, in order, with the right body.
    """
)
def fanout(
    readers: Annotated[int, _count("How many follow the session.", limits.READERS_MAX)] = 1_000,
    processes: Annotated[int, _count("In how many client processes.", limits.READER_PROCESSES_MAX)] = 10,
    messages: Messages = 20_000,
    body_bytes: BodyBytes = 256,
    rate: Annotated[
        int,
        _count("Messages a second; 0: as fast as the slowest reader takes them.", limits.RATE_PER_S_MAX, 0),
    ] = 0,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("fanout", **locals())


@app.command(help="How fast a reader that is far behind catches up, and what a writer to the same session feels of it.")
def catchup(
    messages: Annotated[int, _count("How far behind the reader is.", limits.MESSAGES_MAX)] = 1_000_000,
    body_bytes: BodyBytes = 256,
    rate: Annotated[int, _count("Messages a second of the writer.", limits.RATE_PER_S_MAX)] = 1_000,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("catchup", **locals())


@app.command(help="How fast one session's history becomes an Arrow table, from a warm store.")
def table(
    messages: Annotated[int, _count("How many messages the session has.", limits.MESSAGES_MAX)] = 1_000_000,
    body_bytes: BodyBytes = 256,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
) -> None:
    _run("table", **locals())


@app.command(
    help="How fast everything becomes Parquet files, and how much memory that takes. Ten million messages take 20 GB of disk."
)
def export(
    messages: Messages = 10_000_000,
    sessions: Sessions = 64,
    body_bytes: BodyBytes = 256,
    partitions: Partitions = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
) -> None:
    _run("export", **locals())


@app.command(
    help="""What handlers cost, beside plain sends: rate, latency, a killed worker, a restart, memory, and an idle group.

    Each session's state is compared with the messages that were sent to it.
    """
)
def handlers(
    messages: Messages = 500_000,
    sessions: Sessions = 64,
    probes: Annotated[int, _count("How many messages are timed in a row, in each of three ways.", 100_000, 2)] = 2_000,
    kills: Annotated[int, _count("How many workers are killed, one after another.", limits.KILLS_MAX)] = 5,
    seconds: Annotated[int, _seconds("For how long the idle group is measured.")] = 10,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("handlers", **locals())


@app.command(help="HTTP: a POST beside a plain send, idle readers, many readers of one session, and unread counts.")
def gateway(
    messages: Annotated[int, _count("How many POSTs are timed, and as many sends.", 100_000)] = 5_000,
    idle: Annotated[int, _count("How many readers wait, each on a session of its own.", 15_000)] = 2_000,
    readers: Annotated[int, _count("How many follow one session.", 15_000)] = 1_000,
    sessions: Annotated[int, _count("Of how many sessions a member asks what is unread.", 10_000)] = 10_000,
    seconds: Annotated[int, _seconds("For how long the idle readers are measured.")] = 30,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("gateway", seed=1, **locals())


@app.command(help="What a system costs that nobody uses: its actors' processor time, beside that of as many empty Ray actors.")
def idle(
    seconds: Annotated[int, _seconds("For how long it is measured.")] = 60,
    after: Annotated[int, _seconds("The pause between the traffic and that.", lowest=0)] = 10,
    partitions: Annotated[int, _count("Partitions of the system.", PARTITIONS_MAX)] = 4,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
) -> None:
    _run("idle", **locals())


@app.command(
    help="""What a million idle sessions cost: memory, a restart of everything, and the first message of one that comes back.

    Each session gets three messages. Then everything is killed (kill -9) and started again.
    """,
)
def sessions(
    sessions: Annotated[
        int,
        _count("How many sessions there are.", limits.SESSIONS_MAX, limits.IDLE_SESSIONS_MIN),
    ] = 1_000_000,
    body_bytes: BodyBytes = 256,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("sessions", **locals())


@app.command(
    help="""Send a real conversation for all of its senders, read all of it back, and compare it with the file.

    Each line of the file is {"session", "sender", "sent_at", "text"}; sent_at is milliseconds since 1970.
    """
)
def replay(
    file: Annotated[Path, typer.Argument(metavar="FILE", parser=named_path, help="A conversation: .jsonl or .jsonl.gz.")],
    partitions: Partitions = None,
    seed: Seed = 1,
    address: Address = None,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("replay", **locals())


@app.command(help="What no system on this machine can beat: blocking sockets, three receivers, an fdatasync for each frame.")
def floor(seed: Seed = 1, data: Data = None, json: Json = None, plot: Plot = None) -> None:
    _run("floor", **locals())


@app.command(
    name="redis-recipe",
    help="""The recipe that trilogue replaces: SET NX EX 86400, INCR, XADD (and WAIT) with redis-py, on a Redis of its own.

    Its messages are read back and verified like trilogue's. In a second, small run its sender is killed again and again, and
    its successor sends again what had no answer: what is lost for good then is counted.
    """,
)
def redis_recipe(
    messages: Messages = 100_000,
    sessions: Sessions = 64,
    body_bytes: BodyBytes = 256,
    wait: Annotated[
        int,
        _count("WAIT for N replicas (so many are started) before a message counts.", limits.REPLICAS_MAX, 0),
    ] = 0,
    crashes: Annotated[
        int,
        _count("How often the sender of the second run is killed; 0: never.", limits.KILLS_MAX, 0),
    ] = 40,
    compare: Annotated[
        bool, typer.Option("--compare", help="Measure trilogue with the same load right afterwards, and show both.")
    ] = False,
    seed: Seed = 1,
    data: Data = None,
    json: Json = None,
    plot: Plot = None,
) -> None:
    _run("redis_recipe", **locals())


def _run(
    scenario: str,
    *,
    module: str = "scenarios",
    seed: int,
    data: Path | None,
    json: Path | None,
    plot: Path | None = None,
    address: str | None = None,
    partitions: int | None = None,
    nodes: int = 1,
    store: list[str] | None = None,
    **options: Any,
) -> None:
    """Check the files that will be written, measure, report, and end with the verdict."""
    for option, given in (("--data", data), ("--partitions", partitions), ("--store", store)):
        if address is not None and given:
            raise UsageError(f"{option} is for a system of the benchmark's own: leave it out, or leave out --address")
    if len(store or ()) > limits.COPIES or not all(url.startswith(("redis://", "rediss://")) for url in store or ()):
        raise UsageError(f"--store: give at most {limits.COPIES}, each as redis://HOST:PORT/DB or rediss://…")
    if plot is not None and plot.suffix.lower() not in PICTURES:
        raise UsageError(f"--plot {plot}: end the name in {' or '.join(PICTURES)}")
    for option, file in (("--json", json), ("--plot", plot)):
        # A run takes long: what cannot be written is found out before it.
        if file is not None and not os.access(file.parent, os.W_OK):
            raise UsageError(f"{option} {file}: {file.parent} is no directory that can be written")
        if file is not None and file.exists() and not (file.is_file() and os.access(file, os.W_OK)):
            raise UsageError(f"{option} {file}: it is there already and cannot be written, or is no file")

    from trilogue.bench import plots, scenarios
    from trilogue.bench.report import Progress, show, write_json
    from trilogue.bench.system import Where
    from trilogue.cluster.commands.show import Paper

    state = "nothing was written" + ("" if address is not None else ", and the measured system has been ended")
    with Progress() as progress, says("measuring", lambda: f"it was {progress.now}; {state}"):
        where = Where(address, data, partitions or 1, nodes, store or ())
        function = getattr(importlib.import_module(f"trilogue.bench.{module}"), scenario)
        outcome = function(scenarios.Bench(where, seed, progress), **options)
    # The files first: whoever reads our output may have gone away.
    if json is not None:
        write_json(outcome.result, json)
    if plot is not None:
        plots.save(outcome, plot)
    console = Paper(highlight=True)
    show(outcome, console)
    for file in (json, plot):
        if file is not None:
            console.print(f"wrote {file}", style="dim", highlight=False, soft_wrap=True)
    raise typer.Exit(1 if outcome.failed else 0)
