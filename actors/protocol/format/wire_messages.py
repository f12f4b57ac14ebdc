"""All messages exchanged between processes.

A message is a msgpack array whose first item is a `MessageType` value. The comments below show the remaining items. If those
items start with `id`, the message is a *request*. The sender chooses the id, and gets exactly one `REPLY` with that id. The
reply's value is shown after the arrow. All other messages are one-way. `Run`, `Skip`, `Alias` and `TrimmedRun` are records
(``records``).

Versions from `handshake.OLDEST` interoperate. A later version may add messages, or items at the end of a message, but sends
these additions only on connections whose `version` is high enough. An unknown message or item is therefore an error and closes
the connection. The only exceptions are the maps in WHERE, STATUS, WRITTEN and GATEWAY. They may gain keys at any time, and
unknown keys are ignored.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    Corrupt,
    Forbidden,
    InvalidRange,
    InvalidSender,
    InvalidSession,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
    SessionClosed,
    TrilogueError,
    Unavailable,
)


class MessageType(IntEnum):
    """The message type, which is the first item of every message. A number is never reused with a different meaning."""

    # ---------------------------------------------------------------- anyone to anyone

    # [id, 0, value] or [id, code, text]: the response to a request
    REPLY = 1
    # [id] -> [role, name]
    PING = 2
    # [id] -> {cluster, partitions, generation, addresses, actors, writers}: locate each log's writer, and learn of other actors
    # to query. `writers` is omitted if the writers are unknown, and `generation` (``layout``) if it is 0. When a Supervisor
    # sends WHERE, it adds {name: address} for all actors, so that a store can include these addresses in its own responses
    WHERE = 3
    # [id] -> a map for status output
    STATUS = 4
    # [text]: the reason why this connection is being closed
    GOODBYE = 5
    # [id, after, level, last] -> [event …]: log events since the time `after`, from all actors on the receiver's machine.
    # `level` is the minimum logging level, and `last` is the maximum number of events.
    LOGS = 6

    # ---------------------------------------------------------------- a SessionActor to a client

    # [partition, epoch, copies, body_bytes_max]: the partition now accepts submissions in this epoch
    OPEN = 11
    # [partition, text, readable]: do not submit yet. `text` gives the reason, and `readable` is true if reads are served
    WAITING = 12
    # [epoch, copies, [[session, sender_id, first_n, count, first_seq, duplicate] …], machines]: these runs are stored. While
    # syncs are slow, `pace_us` follows: the interval at which the partition sends frames (``timing.slow_syncs``). Without runs,
    # it only shows that the SessionActor is alive (``session.signs_of_life``)
    ACKED = 13
    # [epoch, [[session, sender_id, first_n, count, code, text, expected_n] …]]: these runs were not stored. The
    # SessionActor skips a number that it refuses with CONFLICTING_KEY, and an ACKED with seq 0 follows
    REFUSED = 14
    # [[subscription …], [Run …]]: committed runs of one session, in seq order, for all these subscriptions of the connection
    DELIVER = 15
    # [subscription, packed [Run …]]: committed runs of many sessions. Those of one session are adjacent, and in seq order
    DELIVER_BATCH = 197
    # [subscription, code, text]: the subscription has ended. If the code is TRIMMED, two more items follow: the trimmed
    # session, and its first available seq
    ENDED = 16
    # [subscription, session]: the session has a new revision
    CHANGED = 17
    # []: a light user has appeared since the response to BULK
    LIGHT_USER = 181
    # [partitions, generation]: this SessionActor's log has ended, and the system now has this ``layout``. It is sent on every
    # connection, also after the WAITING that greets a new one
    DIVIDED = 183
    # [[number …]]: a Supervisor tells a SessionActor the `Layouts`
    LAYOUTS = 184

    # ---------------------------------------------------------------- a client to a SessionActor

    # [[session, sender_id, first_n, [sent_at_us …], [body …]] …]: store these runs. A run with keys has a sixth item, [key or
    # None …]. A seventh item may follow: [packed headers …] (``headers``). Either may be None, and an eighth
    # item may name a predecessor, [sender_id, n]: the run is out of order unless the session has that number. An item may also
    # be a mixed run (``mixed_runs``)
    SUBMIT = 21
    # [[session, sender_id, n] …]: these numbers were abandoned. The log skips them, and each is ACKED with seq 0
    GIVE_UP = 22
    # [id, session, after, limit] -> [[Run …], last_seq], or [first_available, last_seq] if the first message was trimmed. The
    # request may end with an approximate size limit in bytes, or `NO_BODIES`
    HISTORY = 23
    # [id, session, last] -> [[Run …], last_seq]: the newest `last` messages
    NEWEST = 24
    # [id, [session …]] -> [last_seq …]: each session's head
    HEADS = 25
    # [id, subscription, [[session, after or None] …], messages, bytes] -> [after …]: add these sessions to the subscription,
    # and add `messages` and `bytes` to its credit. The first request creates the subscription. It may end
    # with the number of sessions in all requests, so that too many are refused at once
    SUBSCRIBE = 26
    # [subscription, messages, bytes]: grant more credit
    CREDIT = 27
    # [subscription]
    UNSUBSCRIBE = 28
    # [id, session, before] -> first_available: trim the session's messages below the seq `before`, on all stores
    TRIM = 29
    # [id, partition] -> [committed, [address …]]: the last committed frame, and the stores that hold the whole log
    HOLDERS = 30
    # [id, [session …]] -> [[last_seq, deleted_upto] …]: like HEADS, with the seq up to which each session was deleted
    EXTENTS = 150
    # [id] -> bool: the client does bulk work, and asks whether there is a light user (``light_users``)
    BULK = 180

    # ---------------------------------------------------------------- a worker or gateway to a SessionActor

    # [id, [run …]] -> [epoch, copies, machines, [[code, first_seq or expected_n, duplicate] …]]: like SUBMIT, but with one
    # response for all runs (``conditional_writes``). A run has no keys, except for a write id
    WRITE = 91
    # [id, above or None, group, worker, place, places, patterns] -> [turn, upto, [packed [Run …] …] or None]: a worker requests
    # the runs that were committed after the frame `above`, and that its packed `patterns` select (``feed_filters``). It gets
    # them only if it owns the partition, which `turn` reports. `place` is the worker's slot among its group's `places` slots
    # (``feeds``). The response continues with the worker's packed ``shares`` of the partition, and the `Setbacks` if there
    # are any
    FEED = 92
    # [id, group, alone] -> None: instruct the group's workers to exit, or only the requesting worker if `alone` is true
    DISMISS = 93
    # [id, group, worker, session] -> None: this session's call blocks the worker, which keeps its share. The session "" says
    # that the worker is only busy, and keeps all its shares.
    BLOCKED = 182
    # [id, `Mutation`] -> `MutationResult`, both as arrays (``mutations``)
    RELAY = 94
    # [id, `Placement`] -> `MutationResult`, both as arrays: append imported messages (``placements``)
    PLACE = 130
    # [id, partition, position or None, wait_ms, [session …]] -> [position, [changed session …] or None, waited_ms, [last_seq
    # …]]: a gateway asks which grants have changed, or for confirmed heads (``grant_changes``). A request may
    # end with the last position whose changes the gateway has applied, or None
    GRANTS = 230
    # [id, partition, session] -> [[grants session, seq] …]: revoke the grants that this partition's members have of a session
    # that is deleted, and wait until no gateway honours them. A restricted token gets an empty list
    END_GRANTS = 231

    # ---------------------------------------------------------------- signals, which are not stored

    # [id, session, sender, value] -> None: a gateway asks a SessionActor to pass the value to the session's subscribers
    SIGNAL = 250
    # [session, sender, value]: a SessionActor passes a signal on, once for each connection
    SIGNALLED = 251

    # ---------------------------------------------------------------- calls to durable actors

    # [{actor class: group}]: a client wants the results of its calls to these classes (``result_waiters``). That includes the
    # awaited calls that it writes with WRITE
    LISTEN = 101
    # [[[session, group, seq] …]]: a client wants the results of these calls, which were stored earlier
    AWAIT = 102
    # [[[session, seq, outcome or None] …]]: results for a client. None means that the call has no result, and never will
    RETURNED = 103
    # [id, session, seq] -> body, or None unless the call is the token's own (``own_calls``). With [group, after, limit] at its
    # end -> None, or [[record …] or first_available, last_seq] of the session with the actor's events
    OWN_CALL = 110
    # [id, session, group, body, the caller's name, is_restricted] -> outcome: a client calls a read-only method
    # (``restricted_calls``). A body may instead be one step in moving a large value, which
    # only the worker interprets (``transfers``)
    QUERY = 104
    # [ticket, session, number, body]: a SessionActor forwards a read-only call to a worker. The call must see the state of the
    # session's commit `number`, or a later state. `body` is [body, the caller's name, is_restricted]
    ASKED = 105
    # [ticket, outcome]: the worker's response to ASKED
    ANSWER = 106
    # [id or ticket]: nobody awaits this QUERY or ASKED any more, so it needs no response
    WITHDRAW = 109
    # [name, worker, cap, held, wanted, received]: a worker reports how many permits it holds and wants for the actor class
    # `name` (`Declaration` in ``permits``)
    PERMITS = 107
    # [name, permits]: the worker may start this many more calls of that class
    GRANTED = 108
    # A worker's uses of a named limit (`UsesDeclaration` in ``named_limits``)
    USES = 194
    # The uses that may begin (`UsesGrant`)
    USES_GRANTED = 195
    # [id, group, [session …]] -> [[`LimitStatus` …], {session: `LimitWait`}]
    LIMITS = 196
    # []: the SessionActor has dropped some of this client's waits, so the client must repeat AWAIT
    AWAIT_AGAIN = 190
    # [session, seq, `Stall` or None]: a call that the client waits for has got a stall, or has lost it. The wait goes on
    STALLED = 189
    # [id, group, session, number] -> [`Begun` …]: a client wants to cancel an event after the session's commit `number`, and
    # asks what the workers have begun (``contests``)
    CONTEST = 191
    # [[`Question` …]]: a SessionActor passes contests on to a worker
    CONTESTED = 192
    # [id, group, worker, [[ticket, *`Begun`] …]] -> [`Question` …]: a worker answers. The watchdog of a blocked worker gets the
    # open questions in the response
    BEGUN = 193

    # ---------------------------------------------------------------- finding sessions and times

    # [id, partition, pattern, prefix, readable or None, after, ticket, count] -> [[`SessionInfo` …], ticket or None]: a client
    # lists the sessions whose names sort after `after`. `pattern`, `prefix` and `readable` filter the names (`NameFilter`). The
    # ticket tells the SessionActor where to resume its scan. It is 0 in the first request, and None in the last response
    LIST = 113
    # [id, partition, [session …], time_us, is_age, with_gone] -> [time_us, the response to TIMES]: a client looks up each
    # session's seq at the log time `time_us`. If `is_age` is true, the request's `time_us` is an age instead
    SEEK = 114
    # [id, partition, upto, pattern, prefix, readable or None, start, count] -> [[`SessionInfo` …], the next `start` or None]:
    # a SessionActor queries a store to serve LIST
    NAMES = 115
    # [id, partition, upto, [session …], time_us, with_gone] -> [[first_available, seq, last_seq] …], for as many sessions as
    # fit. `seq` is the first message stored at or after the time, or last_seq + 1. It is available unless `with_gone` is set
    TIMES = 116

    # ---------------------------------------------------------------- following a pattern

    # [id, `PageQuery`] -> [the last committed frame with records, page or None]: a pattern reader's long poll to a
    # SessionActor. A page is [[[frame, passed, Run or Gap] …], [frame, passed]]. Each frame and `passed` form a position in the
    # log: `passed` messages after that frame (``pattern_pages``). Several packed runs, or `ScatteredRuns`, may take the
    # place of one Run.
    # If the page is None, the client must query a store. The request may end with a `Mark` to check. The response then
    # ends with the mark of the last committed frame. A query may end with a `ChangePosition`. Its page then ends with one too,
    # and may have changes (``pattern_changes``). A query may name hash slots, and the response to one of size
    # 0 without a mark ends with the log time
    FOLLOW = 118
    # [id, partition, upto, `PageQuery`, last, baseline] -> page: a store builds a page from the frames up to `last`
    # (``pattern_scan``)
    SCAN = 119
    # [id, partition, upto] -> [frame, baseline]: where a pattern reader starts if it wants all retained messages. `baseline`
    # records how far retention had advanced at that time, and the reader passes it to SCAN
    ORIGIN = 120

    # ---------------------------------------------------------------- continuing an earlier read

    # [id, partition, frame or None, `Mark`] -> [`Mark`, epoch]: a SessionActor checks the mark, and describes the frame. The
    # frame None is the last committed one with records (``marks``)
    MARK = 170
    # [id, partition, frame] -> [crc, epoch]: a SessionActor queries a store to serve MARK. `crc` is None for a frame inside a
    # span
    FRAME_CRC = 171
    # [id, partition, upto, [session …]] -> [seq …], for as many sessions as fit: a store reports up to which seq each session
    # is deleted
    DELETED = 172
    # [id, partition, upto, [session …], frame] -> [seq …], for as many sessions as fit: a store reports each session's last seq
    # in the frames up to `frame`
    HEADS_AT = 173
    # [id, partition, upto, session, sender, after] -> [[seq …], next `after` or None]: a store lists the sender's messages that
    # are neither erased nor deleted, including trimmed ones
    SENT_BY = 174

    # ---------------------------------------------------------------- a SessionActor to a store: writing

    # [id, partition] -> a StoreView as an array
    INSPECT = 31
    # [id, partition] -> [epoch, silent_ms, patience_ms]: the time since the writer's last heartbeat (-1 if it is disconnected),
    # and the writer's heartbeat timeout
    HEARD = 32
    # [id, partition, epoch, writer, address] -> a `FenceResponse` as an array
    FENCE = 33
    # [partition, epoch, writer, warm]: the writer is alive. If `warm` is true, the store keeps its index up to date, so that
    # the next writer can use it at once. The store responds only to report another writer (NOT_STORED) or corruption
    # (BAD_FRAMES)
    HEARTBEAT = 34
    # [partition, epoch, writer, [frame …]]: the store responds with STORED or NOT_STORED
    APPEND = 35
    # [id, partition, epoch, writer, address, number, first, prev_crc, [[from, to] …]] -> a `FenceResponse`: become a replica
    # from the frame `first` onward. The [from, to] intervals are the frames that the partition record lists for this store.
    # `first` and `prev_crc` may be `RELEASE_BASE`
    JOIN = 36
    # [id, partition] -> [base, index, crc]: `base` is the first frame of the store's contiguous log. `index` and `crc` identify
    # the next frame that must be backfilled, and `index` is 0 if there is none
    LACKS = 37
    # [id, partition, epoch, writer, [frame …]] -> the same as LACKS: backfill frames that the store is missing
    FILL = 38
    # [id, partition, index, crc] -> [prev_crc, certain, [TrimmedRun or Skip …] or None]: describe a frame that is lost on every
    # store. The response has the previous frame's CRC. It also has the lost frame's seqs and sender numbers, which the store
    # takes from its index
    OUTLINE = 39
    # [id] -> a `ClockReading` as an array
    CLOCK = 40
    # [id, probe] -> a `DiskReport` as an array, or None (``slow_disks``). If `probe` is true, a store without recent writes
    # measures its disk with a temporary file
    DISK = 210
    # [id] -> the disk's name, or None: send SPACE_LEFT before the response, and after each change
    SPACE = 211
    # [id, partition] -> [is_behind, is_sweep_due]: whether background work keeps up (``store.backlog``)
    BACKLOG = 213

    # ---------------------------------------------------------------- a store to a SessionActor

    # [partition, epoch, index, crc]: the store has persisted all frames up to `index`. While its syncs are slow, their
    # duration `sync_us` follows
    STORED = 41
    # [partition, epoch, code, text]: there is another writer, the disk is full, or the frame does not continue the store's log
    NOT_STORED = 42
    # [partition]: some frames are corrupted. LACKS identifies them
    BAD_FRAMES = 43
    # [full_disk, window_bytes, used_bytes, free_bytes or None]: a `SpaceReport` (``disk_space``)
    SPACE_LEFT = 212

    # ------------------------------------------------ a SessionActor to a store: reading. `upto` is the last committed frame

    # [id, partition, first, last] -> [frame …]: as many frames as fit in one response. An item may be a span, which can reach
    # beyond both ends (``spans``)
    FRAMES = 51
    # [id, partition, upto, start, keys_from_us] -> [[Fold …], the next start or None]: the folds that are worth logging, for
    # the sessions from the name `start` on. Keys that were stored since `keys_from_us` are not folded
    FOLDS = 58
    # [id, partition, upto, before_us, bytes, [[pattern, kept] …]] -> the last frame that retention may remove. A frame
    # qualifies if it is older than `before_us`, or if the frames after it total more than `bytes`. The list identifies a
    # retention rule (`Watermarks.upto_of`). The response is never below that rule's watermark.
    OLD = 52
    # [id, partition, upto, session, after, limit] or [… bytes] -> [Run …] in seq order, or first_available.
    # Bytes may be `NO_BODIES`
    RUNS = 53
    # [id, partition, upto, [[session, after, limit, bytes] …]] -> [the response to RUNS …], for as many items as fit
    PAGES = 141
    # [id, partition, upto, [session …], [after …], messages, bytes] -> `SessionBatch` as an array, for as many sessions as
    # fit this credit (``fan_out``)
    CATCH_UP = 198
    # [id, partition, upto, session, sender_id, first_n, last_n] -> [Run, Skip, Alias or TrimmedRun …] sorted by n. The list
    # ends early once the total body size reaches `history_bytes_max`
    RECALL = 54
    # [id, partition, upto, [[session, sender_id, first_n, last_n] …]] -> [the response to RECALL …], for as many items as fit
    RECALLS = 59
    # [id] -> [partition …]: the partitions for which the store has frames
    PARTITIONS = 55
    # [id, partition, upto, start, count] -> [[session …], the next start or None]: list the sessions that have any state (see
    # STATES), from the name `start` on. This includes sessions without messages
    KNOWN = 140
    # Like KNOWN, but only the sessions that have properties
    WITH_PROPERTIES = 175
    # [id, partition, upto, [[session, [sender_id …], [key …]] …]] -> [last_stored_at_us, covered_upto, [state …], [[from_us,
    # to_us] …]]: load the states of as many sessions as fit, in order. The states are as of the frame `covered_upto`. The
    # [from_us, to_us] pairs are the log's clock jumps. A state is [last_seq, {sender_id: last_n}, whole, {key: [seq,
    # stored_at_us, digest]}, keys_whole]. `whole` is true if the state has all of the session's senders, not only the requested
    # ones. `keys_whole` says the same of idempotency keys. Keys are returned only if the request names at least one. A state
    # ends with the session's properties if the session has any
    STATES = 56

    # ---------------------------------------------------------------- a client to a store

    # [id, partition, upto, [[session, after, last, inside] …]] -> [bytes, None or [session, first_available]]: the runs of each
    # `HistoryRange`, in order. They are packed exactly as they are stored in frames. The response stops at the size limit or at
    # the first trimmed range
    RECORDS = 61
    # [id, partition, upto, above] -> [[[session, first_seq, last_seq] …], above]: list the non-empty sessions whose names sort
    # after `above`, in order. The response also has the `above` for the next request, which is "" on the last page
    SESSIONS = 62
    # [id, partition, upto, above] -> [[session …], frame]: the sessions, except internal ones, that the frames after `above`
    # and up to `frame` have changed. The response is None if those frames may have changed any session
    CHANGED_SESSIONS = 190
    # [id, partition, upto, [session …]] -> [[first_seq, last_seq] …]: as in SESSIONS, for as many of these sessions as fit
    BOUNDS = 191
    # [id] -> a map for `trilogue doctor` (``host_checks``)
    CHECKUP = 63
    # [id, partition, upto, session, revision, above] -> [[Edit …], next]: list the session's edits after `revision`, except
    # those that were superseded. `next` is the [session, revision] for the next request, or None on the last page. If `above`
    # is not None, the list also covers all sessions whose names sort after `session`, but omits the edits in frames up to
    # `above`. An edit whose form is known has the kind of its run (``records``)
    EDITS = 64

    # ---------------------------------------------------------------- anyone to a store, for the register

    # [id] or [id, number] -> [acceptor, number, {name: acceptor}]: the newest voter set that the store knows, or the one with
    # the given number. The returned number is 0 if the store knows no such voter set
    VOTER_SET = 71
    # [id, number, {name: acceptor}] -> None: learn this voter set
    FOUND = 72
    # [id, voter set number, key, n, proposer] -> [ok, promised ballot, accepted ballot, value or None]: Paxos phase 1. A ballot
    # is [n, proposer], and a value is [version, data, moved] (``votes``)
    PREPARE = 73
    # [id, voter set number, key, n, proposer, value] -> [ok, promised ballot]: Paxos phase 2
    ACCEPT = 74

    # ---------------------------------------------------------------- the Supervisor to a SessionActor

    # [id, partition, epoch] -> None: take over the partition from the writer of `epoch` (0 if it has no writer)
    TAKE = 81
    # [changes, address, voter set number, {name: acceptor}, stores, leaving, copies, min_copies, keep_s, keep_bytes]: the
    # Supervisor's address, the voter set (number 0 if unknown) and the current `SessionConfig`. `changes` counts the changes to
    # the settings, so the receiver keeps the settings with the highest count. The message ends with the retention rules if
    # there are any: [[pattern, keep_s, last] …]
    PLAN = 82
    # [partition, source, target]: move the replica from one store to another (``moves``)
    MOVE = 220
    # [partition, store]: have this former replica delete its frames. The writer ignores an unsafe order
    RELEASE = 221
    # [{store: zone}]: the stores' zones, where known
    ZONES = 222
    # [`Setbacks` as an array]: when the system went back in time (``setbacks``)
    SETBACKS = 223

    # ---------------------------------------------------------------- a backup to a SessionActor

    # [id, partition, lease_ms] -> the last proposed frame: propose no more records until END_HOLD, or for this long (``cuts``)
    HOLD = 240
    # [id] -> [`HoldEnd` as an array, [address …]]: end this connection's hold. The addresses are as for HOLDERS
    END_HOLD = 241

    # ---------------------------------------------------------------- a backup to a store

    # [id, partition, upto, [segment …] or None] -> [[segment …] or None, is_full]: remove erased bodies from these segments
    # now, or from all. The response lists those that still have some, or is None until the erasures up to `upto` are located
    ERASE_NOW = 243
    # [id, partition, state] -> [state, [[first, last] …] or None]: the frames that compaction may have changed since the
    # response with that state. None stands for all frames (``store.rewrites``)
    REWRITTEN = 244

    # ---------------------------------------------------------------- a move between systems

    # [id, partition, `MoveState`, `MoveState`] -> `MoveState`, all as arrays: a SessionActor replaces the first state by the
    # second, and responds with the one that is in effect. It does not close a partition that has workers (``move_states``)
    MOVE_STATE = 160
    # [export]: an import names its export to a SessionActor, and may then write to the closed target of that export
    MOVER = 161
    # [id, [`Copy` …]] -> None: a target's SessionActor stores these in order (``copies``)
    COPY = 162
    # [id, partition, upto, session, at, now_us] -> [[[session, key, seq, stored_at_us, digest] …], [session, at] or None]: a
    # store lists the valid idempotency keys after this place, and where to continue. Only a trimmed message has its digest
    KEYS = 163

    # ---------------------------------------------------------------- a command to the Supervisor

    # [id, {setting: value}] -> {setting: [before, now]}: change these settings. The response lists those that changed
    CHANGE = 83
    # [id, machine, empty] -> the same as CHANGE: drain this machine or, if `empty` is false, return it to service
    DRAIN = 84
    # [id, new] -> None: create a second token or, if `new` is false, retire the older token
    ROTATE = 86
    # [id, age_ms] -> None: a backup is complete, and has the state of that long ago
    BACKED_UP = 242
    # [id] -> the text of the data directory's apps.json, or "" if there is none
    APPS = 245
    # [id, is_move] -> None: the system has gone back in time, and its SessionActors now know that
    SET_BACK = 246

    # ---------------------------------------------------------------- a gateway to each Supervisor

    # [id, {name: value}] -> None: the gateway's status, for `trilogue status` and the metrics
    GATEWAY = 87

    # ---------------------------------------------------------------- one Supervisor to the other one

    # [id, the fields of a ClusterRecord] -> None: the sending Supervisor has saved this `ClusterRecord` on the machines' disks
    WRITTEN = 85


# Hot-path message types as plain ints. An enum member lookup takes 106 ns in Python 3.11, which is a tenth of the time that a
# store spends on a single message.
SUBMIT: Final = int(MessageType.SUBMIT)
ACKED: Final = int(MessageType.ACKED)
APPEND: Final = int(MessageType.APPEND)
STORED: Final = int(MessageType.STORED)
HEARTBEAT: Final = int(MessageType.HEARTBEAT)
REPLY: Final = int(MessageType.REPLY)
GOODBYE: Final = int(MessageType.GOODBYE)
FEED: Final = int(MessageType.FEED)
DELIVER: Final = int(MessageType.DELIVER)
RETURNED: Final = int(MessageType.RETURNED)


RELEASE_BASE: Final = (1, 1)
"""The `first` and `prev_crc` of a JOIN by which a store gives up all its frames of a log.

No log has this position, because frame 1 follows the CRC 0. So a replay of that JOIN keeps no frame.
"""


SIGNAL_BYTES_MAX: Final = 1024
"""The maximum size of the value in SIGNAL."""

REPEATED_KEY: Final = 2
"""The `duplicate` value in ACKED for a reused idempotency key. The other values are True (a retry) and False (a new run)."""


class Code(IntEnum):
    """The reason for a refusal. A refusal means that nothing was stored (G8)."""

    OK = 0
    # Temporary codes: the same request may succeed later.
    OUT_OF_ORDER = 1  # `expected_n` is the next valid number.
    NOT_HERE = 2  # Another SessionActor owns the session's partition; locate it with WHERE.
    UNAVAILABLE = 3
    OVERLOADED = 4
    FULL = 5  # A store's disk is full.
    DEPOSED = 6  # A writer with a higher epoch has taken over.
    NOT_CHAINED = 7  # The request does not continue the store's log.
    CANNOT_TELL = 8
    # Final codes: the same request can never succeed.
    CONFLICTING_RETRY = 20
    INVALID_SESSION = 21
    INVALID_SENDER = 22
    INVALID_RANGE = 23
    MESSAGE_TOO_LARGE = 24
    MALFORMED = 25
    CORRUPT = 26
    PROOF_OF_LOSS = 27
    CONFLICTING_KEY = 28  # `expected_n` is the seq of the message that has used the key.
    TRIMMED = 29
    FORBIDDEN = 30
    CLOSED = 31
    NOT_A_CALL = 33  # Like FORBIDDEN, but the sender's later messages may be allowed

    @property
    def final(self) -> bool:
        """True if the same request can never succeed."""
        return self >= Code.CONFLICTING_RETRY


_ERRORS: Final[dict[int, type[TrilogueError]]] = {
    Code.OVERLOADED: Overloaded,
    Code.CONFLICTING_RETRY: ConflictingRetry,
    Code.CONFLICTING_KEY: ConflictingKey,
    Code.INVALID_SESSION: InvalidSession,
    Code.INVALID_SENDER: InvalidSender,
    Code.INVALID_RANGE: InvalidRange,
    Code.MESSAGE_TOO_LARGE: MessageTooLarge,
    Code.MALFORMED: ProtocolError,
    Code.CORRUPT: Corrupt,
    Code.PROOF_OF_LOSS: ProofOfLoss,
    Code.FORBIDDEN: Forbidden,
    Code.NOT_A_CALL: Forbidden,
    Code.CLOSED: SessionClosed,
}


def error_of(code: int, text: str) -> TrilogueError:
    """Return the user-facing error for a refusal."""
    return _ERRORS.get(code, Unavailable)(text)


def is_final(code: int) -> bool:
    """Return whether a retry after this refusal code can never succeed. Works for codes unknown to this version too."""
    return code >= Code.CONFLICTING_RETRY


def has_moved(code: int) -> bool:
    """Return whether the code means that another SessionActor now owns the partition."""
    return code in (Code.NOT_HERE, Code.DEPOSED)


class TailEntry(NamedTuple):
    """Identifies one of the last frames in a store's log, so that a new writer can compare the stores' logs."""

    frame_index: int
    epoch: int
    crc: int


class StoreView(NamedTuple):
    """A store's view of a partition: the highest epoch that it has seen, and its last frame."""

    epoch: int  # from either a fence or a frame
    last_index: int


class FenceResponse(NamedTuple):
    """A store's response to a fence, which describes the frames that the store holds for the partition.

    The old writer can never get a confirmation from this store for a frame that the response does not cover.

    `base` is the index of the first frame in the store's chain, so it is 1 if the store has the whole log. `tail` lists the
    frames from max(`committed_upto`, `base`) to the last frame. If that list starts at `base` and `base` is above 1, an extra
    first entry (base - 1, 0, CRC) identifies the preceding frame.

    `certain` is false if the store may have lost data and has not received a JOIN since. In that case, the store may once have
    held a frame that it now lacks. The store counts as a *replica* only if the partition record names its current incarnation.
    """

    committed_upto: int
    certain: bool
    base: int
    tail: list[TailEntry]

    @classmethod
    def of(cls, fields: Any) -> FenceResponse:
        """Parse a response to FENCE or JOIN from message fields. Raises `ProtocolError`."""
        match fields:
            case [int(committed_upto), bool(certain), int(base), [*tail]]:
                return cls(committed_upto, certain, base, [TailEntry(*entry) for entry in tail])
        raise ProtocolError("a response to a fence has an unknown shape")


class HistoryRange(NamedTuple):
    """A seq range of one session in a RECORDS request. It selects the runs whose first seq is in (`after`, `last`].

    If `inside` is true, the run that contains seq `after` + 1 is included too, wherever it starts. For consecutive ranges, set
    `inside` only on the first, so that each run is returned once.
    """

    session: str
    after: int
    last: int
    inside: bool

    @classmethod
    def of(cls, item: Any) -> HistoryRange:
        """Parse a `HistoryRange` from an array. Raises `ProtocolError` for an unknown shape."""
        if type(item) is list and [*map(type, item)] == [str, int, int, bool]:
            asked = cls(*item)
            if 0 <= asked.after <= asked.last and asked.after < 1 << 62:
                return asked
        raise ProtocolError("a requested seq range has an unknown shape")
