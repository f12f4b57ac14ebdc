"""The client library: send messages to sessions and read them. ::

    async with Client(sender="alice", outbox="alice.db") as client:
        ack = await client.send("room-42", b"hello")
        async for message in client.subscribe("room-42"):
            ...

`SyncClient` offers the same calls to code without an event loop. Importing this package does not import Ray. All errors are
re-exported here; ``trilogue.actors.protocol.errors`` shows their hierarchy.
"""

from trilogue.actors.net.tokens import Prefix, new_token
from trilogue.actors.protocol.errors import (
    CallFailed,
    CallStalled,
    CallTimeout,
    ClientClosed,
    ConflictingKey,
    ConflictingRetry,
    Corrupt,
    DataError,
    DirectoryInUse,
    DirectoryUnusable,
    Forbidden,
    GivenUp,
    HistoryTrimmed,
    ImportConflict,
    InvalidArguments,
    InvalidBatch,
    InvalidHeaders,
    InvalidImport,
    InvalidKey,
    InvalidRange,
    InvalidSender,
    InvalidSession,
    InvalidSettings,
    LaunchError,
    MessageTooLarge,
    NewerFormat,
    NoResult,
    NotAuthorized,
    NumberTooHigh,
    OutboxDiskFull,
    OutboxInUse,
    OutboxUnusable,
    Overloaded,
    PostsFailed,
    ProofOfLoss,
    ProtocolError,
    ServerUnusable,
    SessionClosed,
    SessionParked,
    SessionRetrying,
    SettingsDiffer,
    TerminalError,
    TrilogueError,
    Unavailable,
    UnexpectedSeq,
    Unsent,
    UsageError,
    VersionMismatch,
    WrongCluster,
)
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.messages import Ack, Edit, Message, SessionInfo
from trilogue.actors.protocol.retention_policy import RetentionPolicy, RetentionRule
from trilogue.actors.protocol.rights import Rights
from trilogue.client.calls.events import CallEvent, CallProgress
from trilogue.client.calls.methods import ActorMethod, CallHandle, SyncActorMethod, SyncCallHandle
from trilogue.client.calls.one_way import ChildHandle
from trilogue.client.calls.pending_schedules import ScheduledCall
from trilogue.client.calls.references import ActorRef, SyncActorRef
from trilogue.client.calls.tracer import disable_tracing, enable_tracing
from trilogue.client.client import Client
from trilogue.client.connection.state import ClientState
from trilogue.client.direct.read_positions import UnreadCount
from trilogue.client.reading.cursors import reshare
from trilogue.client.reading.following import PatternSubscription
from trilogue.client.reading.subscriptions import Subscription
from trilogue.client.rooms import Member, RoomSummary
from trilogue.client.sync import SyncClient, SyncPatternSubscription, SyncSubscription
from trilogue.values.collections.durable_dict import DurableDict
from trilogue.values.collections.durable_list import DurableList

__all__ = [
    "Client",
    "SyncClient",
    "Ack",
    "Message",
    "Subscription",
    "SyncSubscription",
    "ClientState",
    "Limits",
    "DEFAULT_LIMITS",
    "Edit",
    "SessionInfo",
    "UnreadCount",
    "RoomSummary",
    "Member",
    "Rights",
    "Prefix",
    "new_token",
    "enable_tracing",
    "disable_tracing",
    "PatternSubscription",
    "SyncPatternSubscription",
    "reshare",
    "RetentionPolicy",
    "RetentionRule",
    "ActorRef",
    "SyncActorRef",
    "ActorMethod",
    "SyncActorMethod",
    "CallHandle",
    "SyncCallHandle",
    "ChildHandle",
    "CallEvent",
    "CallProgress",
    "ScheduledCall",
    "DurableList",
    "DurableDict",
    "CallFailed",
    "CallStalled",
    "CallTimeout",
    "NoResult",
    "InvalidArguments",
    "TrilogueError",
    "UsageError",
    "InvalidSession",
    "InvalidSender",
    "InvalidRange",
    "InvalidKey",
    "MessageTooLarge",
    "InvalidSettings",
    "InvalidHeaders",
    "ConflictingRetry",
    "ConflictingKey",
    "OutboxInUse",
    "OutboxUnusable",
    "OutboxDiskFull",
    "ClientClosed",
    "Unsent",
    "GivenUp",
    "PostsFailed",
    "HistoryTrimmed",
    "NumberTooHigh",
    "SessionClosed",
    "SessionParked",
    "SessionRetrying",
    "TerminalError",
    "InvalidBatch",
    "UnexpectedSeq",
    "NotAuthorized",
    "Forbidden",
    "VersionMismatch",
    "ProtocolError",
    "Overloaded",
    "Unavailable",
    "ProofOfLoss",
    "DataError",
    "DirectoryInUse",
    "WrongCluster",
    "NewerFormat",
    "DirectoryUnusable",
    "ServerUnusable",
    "Corrupt",
    "LaunchError",
    "SettingsDiffer",
    "InvalidImport",
    "ImportConflict",
]
