"""What Ray passes between processes of different versions keeps its module and name, and tolerates added fields."""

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
    "actors.config": "made_of(kind,fields) StoreConfig SessionConfig Credentials",
    "actors.protocol.limits": "Limits",
    "cluster.files": "_record_of(fields) remove_run_files(run) write_whole(path,content) Desired RunFile RayRun",
    # The tasks that run on each machine.
    "cluster.machines": """
        system_in(data) keep(data,system) renew(data,system) check_tls(record) note(known) stores_in(directories,cluster) System
    """,
    "cluster.on_ray.former_processes": """
        unseen(actors) end(actor) former_workers(names) former_gateway(data) note_everywhere(run) content_of(path)
        ActorProcess(pid,port,options)
    """,
    "cluster.directory_owners": "unless_taken(data,cluster,write) with_owners(read,data) other_system_in(data,cluster)",
    # What a worker's class uses before it has compared the versions.
    "client.connection.discovery": "DiscoveredSystem(addresses,token,source,tls) OwnSystem(addresses,token,token_file,tls)",
    # An actor or task may raise these.
    "actors.protocol.errors": """
        TrilogueError UsageError InvalidSession InvalidSender InvalidKey InvalidRange NumberTooHigh MessageTooLarge
        InvalidSettings ConflictingRetry ConflictingKey OutboxInUse OutboxUnusable OutboxDiskFull ClientClosed Unsent GivenUp
        NotAuthorized Forbidden ProtocolError Overloaded Unavailable ProofOfLoss HistoryTrimmed SessionClosed SessionParked
        DataError DirectoryInUse WrongCluster NewerFormat DirectoryUnusable ServerUnusable Corrupt LaunchError SettingsDiffer
        TerminalError
    """,
}
"""What crosses Ray between the previous release and this one, with its positional arguments. Add entries, but never change one.

An app's code, the gateway, the tasks of Ray Data and the first start of restored data are not here: they run only on machines
with the version that has sent them.
"""

RECORD = ClusterRecord("c", 7, 2, 3, 3, "now", 3, 3, 1, places=Places({"store-1": "10.0.0.1"}, {"store-1": 9}))
STORE = StoreConfig("store-1", "/data/store-1", "c", 7, 2, "secret", "127.0.0.1:0", credentials=Credentials("ann", "secret"))


@pytest.mark.parametrize("module", CROSSES_RAY)
def test_classes_and_functions_pickled_through_ray_keep_their_module_and_arguments(module: str) -> None:
    for entry in CROSSES_RAY[module].split():
        name, _, arguments = entry.removesuffix(")").partition("(")
        found = pkgutil.resolve_name(f"trilogue.{module}:{name}")
        # An alias is not enough: the previous version could not load this version's pickles.
        assert (found.__module__, found.__qualname__) == (f"trilogue.{module}", name)
        if arguments:
            inspect.signature(found).bind(*arguments.split(","))  # noqa: TID251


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
