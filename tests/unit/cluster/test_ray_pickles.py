"""What Ray passes between processes of different versions keeps its module and name, and tolerates added fields."""

from __future__ import annotations

import ast
import importlib.util
import inspect
import pickle  # noqa: TID251  # what Ray does
import pkgutil
from typing import Any

import pytest

from trilogue.actors.config import Credentials, SessionConfig, StoreConfig, made_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.actor_classes import Place
from trilogue.cluster.files import ClusterRecord, Desired, Places, RayRun, RunFile, fields_of, record_of
from trilogue.cluster.machines import System

CROSSES_RAY = {
    # The actor classes and their constructors' arguments and results. Ray also names each method, even a private one.
    "cluster.actor_classes": """
        StoreActor(config) SessionActor(config,book) Supervisor(desired,here,name) Worker(group,namespace,place,places)
        RayAddressBook(namespace) Place
        _Remote.ready _Remote.place _Remote.status Supervisor.where Supervisor.desired Supervisor.rest
        Worker._live Worker.ready Worker.stop Worker.ended
    """,
    "gateway.serving.ray_actor": "Gateway(system,data,host,port,keys,origins) Gateway.ready",
    "actors.config": "made_of(kind,fields) StoreConfig SessionConfig Credentials",
    "actors.protocol.limits": "Limits",
    "cluster.files": "_record_of(fields) remove_run_files(run) write_whole(path,content) Desired RunFile RayRun",
    # The tasks that run on each machine, and those of `read_sessions`.
    "cluster.machines": """
        system_in(data) keep(data,system) renew(data,system) check_tls(record) note(known) stores_in(directories,cluster) System
    """,
    "cluster.on_ray.former_processes": """
        unseen(actors) end(actor) former_workers(names) former_gateway(data) note_everywhere(run) content_of(path)
        ActorProcess(pid,port,options)
    """,
    "data_tools.export.datasource": "read_in_task SessionsDatasource",
    "data_tools.export.read_tasks": "Part(address,token,partition,ranges,host,tls)",
    # The tasks of `write_sessions`.
    "data_tools.importing.datasets": "write_in_task(table,found,fields) with_buckets(table,fields)",
    "data_tools.importing.block_writer": "Written",
    "data_tools.importing.block_rows": "Fields(key,order,sender)",
    "client.connection.discovery": "DiscoveredSystem(addresses,token,source,tls) OwnSystem(addresses,token,token_file,tls)",
    # A worker's group, and what its handlers refer to. The functions of a main program are pickled with their globals.
    "durable.handlers.group": "Group Handler(pattern,state,function,is_async)",
    "durable.handlers.event": "Event",
    "durable.handlers.context": "Context",
    "durable.retries": "RetryPolicy DeadLetter",
    "cluster.app": "App",
    "cluster.on_ray.shipping": "cached new_type type_alias",
    "client.client": "Client",
    "client.sync": "SyncClient",
    "actors.protocol.messages": "Message Ack Edit",
    # An actor or task may raise these, and a handler may catch them.
    "actors.protocol.errors": """
        TrilogueError UsageError InvalidSession InvalidSender InvalidKey InvalidRange NumberTooHigh MessageTooLarge
        InvalidSettings ConflictingRetry ConflictingKey OutboxInUse OutboxUnusable OutboxDiskFull ClientClosed Unsent GivenUp
        NotAuthorized Forbidden ProtocolError Overloaded Unavailable ProofOfLoss HistoryTrimmed SessionClosed SessionParked
        DataError DirectoryInUse WrongCluster NewerFormat DirectoryUnusable ServerUnusable Corrupt LaunchError SettingsDiffer
        TerminalError
    """,
}
"""Everything that Ray pickles by module and name, with its positional arguments. Add entries, but never change one."""

RECORD = ClusterRecord("c", 7, 2, 3, 3, "now", 3, 3, 1, places=Places({"store-1": "10.0.0.1"}, {"store-1": 9}))
STORE = StoreConfig("store-1", "/data/store-1", "c", 7, 2, "secret", "127.0.0.1:0", credentials=Credentials("ann", "secret"))


@pytest.mark.parametrize("module", CROSSES_RAY)
def test_classes_and_functions_pickled_through_ray_keep_their_module_and_arguments(module: str) -> None:
    for entry in CROSSES_RAY[module].split():
        name, _, arguments = entry.removesuffix(")").partition("(")
        if module in ("data_tools.export.datasource", "cluster.on_ray.shipping"):  # They import Ray, which unit tests cannot.
            source = importlib.util.find_spec(f"trilogue.{module}").loader.get_source(f"trilogue.{module}")
            assert name in [getattr(node, "name", "") for node in ast.parse(source).body]
            continue
        found = pkgutil.resolve_name(f"trilogue.{module}:{name}")
        # An alias is not enough: the previous version could not load this version's pickles.
        assert (found.__module__, found.__qualname__) == (f"trilogue.{module}", name)
        if arguments:
            inspect.signature(found).bind(*arguments.split(","))


@pytest.mark.parametrize(
    "sent",
    [
        STORE, SessionConfig("session-0", 2, "c", 7, ("store-1",), 3, 3, "secret", "127.0.0.1:0", keep_s=9), RECORD,
        Desired(RECORD, "/data", "secret", "127.0.0.1", ("run.json",), allow_tmpfs=True), System(RECORD, "secret"),
        Place("127.0.0.1:9", 12, "127.0.0.1", "/logs"),
        RunFile("c", "/data", "/data/token", "up", RayRun("127.0.0.1:6379", pids={"raylet-1": 1}), actors={"store-1": "h:1"}),
    ],
    ids=lambda sent: type(sent).__name__,
)  # fmt: skip
def test_objects_survive_a_pickle_round_trip(sent: Any) -> None:
    arrived = pickle.loads(pickle.dumps(sent))  # noqa: S301
    assert (type(arrived), arrived) == (type(sent), sent)


def test_unknown_fields_are_ignored_and_missing_fields_get_their_defaults() -> None:
    required = {name: getattr(STORE, name) for name in StoreConfig.__match_args__[:7]}
    assert made_of(StoreConfig, {**required, "phase": "full"}) == StoreConfig(**required)
    with pytest.raises(TypeError, match="directory"):
        made_of(StoreConfig, {"name": "store-1"})


def test_limits_are_not_pickled_so_each_version_uses_its_own() -> None:
    assert STORE.limits == DEFAULT_LIMITS
    assert b"limits" not in pickle.dumps(STORE)


def test_record_fields_from_a_later_version_are_preserved() -> None:
    later = fields_of(RECORD) | {"phase": "full"}
    record = record_of(later)
    assert record is not None
    assert fields_of(record._replace(changes=5)) == later | {"changes": 5}
    assert fields_of(pickle.loads(pickle.dumps(record))) == later  # noqa: S301
