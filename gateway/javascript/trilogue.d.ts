// The public interface of trilogue's JavaScript client. A *room* is a session that the member was granted, or has joined.

export interface Options {
  /** The gateway's root, including any prefix. In a browser it may be relative. */
  url: string | URL
  /** Returns a token. It is called before the token expires, and after a 401. */
  getToken: () => string | Promise<string>
  /** The member's name. By default it is the token's `sub`. Pass it to start offline without a token. */
  member?: string
  /** By default IndexedDB where it exists, and otherwise memory. */
  storage?: "indexeddb" | "memory" | Storage
}

/** Opens the storage and starts to synchronize. It does not wait for the gateway, so it works offline. */
export function connect(options: Options): Promise<Client>

/**
 * Returns the seq to pass to `read` once the messages with these seqs have been shown. It stops before the first unread message
 * that is not among them, such as one that the device has not received.
 */
export function positionAfter(room: Pick<Room, "position" | "firstSeq">, shown: Iterable<number>): number

export interface Client {
  readonly member: string
  /** The state of the stream, which all tabs share. It becomes "online" once the list of rooms is complete. */
  readonly state: State
  /** Why the state is "offline", "busy" or "unauthorized". Otherwise it is null. */
  readonly problem: Problem | null

  /**
   * Returns the stored rooms, the most recently active first, without granted actors: all, or `limit` after the room `after`.
   * With `hidden`, it returns only the hidden rooms, which are otherwise omitted.
   */
  rooms(range?: { after?: Room; limit?: number; hidden?: boolean }): Promise<Room[]>
  /** Returns one stored room, or null. */
  room(name: string): Promise<Room | null>
  /**
   * Returns the newest `limit` messages (50) with a seq below `before`, in order and without gaps. It fetches those that
   * the storage lacks, and rejects if it cannot. A session that is not a room is read from the gateway, and is not stored.
   *
   * With `stored`, it returns at once what the storage has of that range, which may have gaps. The rest is fetched in the
   * background, and a "change" event follows.
   */
  messages(room: string, range?: { before?: number; limit?: number; stored?: boolean }): Promise<Message[]>

  /**
   * Saves a JSON value in the outbox, and resolves to its id. It is then stored exactly once, after the earlier ones for its
   * room, or it is refused. With `create`, a missing session is created. If neither a "refused" listener nor `outbox()` has
   * shown a refusal, the next `synced()` or `close()` rejects with it. A `quiet` message, such as a reaction, is neither unread
   * nor a room's `last`.
   */
  send(room: string, value: unknown, options?: { create?: boolean; quiet?: boolean }): Promise<string>
  /** Calls a durable actor through the outbox, at most once, and resolves to the result. Rejects if the call fails. */
  call(actorClass: string, id: string, method: string, args?: Record<string, unknown>): Promise<any>
  /** Like `call`, but resolves to a handle once the call is stored. A read-only method cannot be started. */
  start(actorClass: string, id: string, method: string, args?: Record<string, unknown>): Promise<CallHandle>
  /** Returns a handle for the stored call with this seq, for example after a reload. It makes no request. */
  handle(actorClass: string, id: string, seq: number): CallHandle
  /** Returns the waiting and the refused messages and calls, oldest first. */
  outbox(): Promise<Entry[]>
  /** Sends a refused entry again. A message is still stored only once. A call runs as a new call. */
  retry(id: string): Promise<void>
  /** Removes an entry from the outbox. If an attempt has begun, it may still take effect. */
  discard(id: string): Promise<void>

  /** Makes a readable session one of the member's rooms, on all devices. It works offline. A refusal is an "error" event. */
  join(room: string): Promise<void>
  /** Raises the member's read position, by default to the room's end. It works offline. */
  read(room: string, seq?: number): Promise<void>

  // These seven need a connection. They make one attempt, and reject with a `TrilogueError`.

  /** Creates a JSON session, unless it exists. It does not join it. */
  create(room: string): Promise<void>
  /** Undoes `join`. A granted room stays until its grant is revoked. What was read stays read. */
  leave(room: string): Promise<void>
  /** Mutes or hides a room on all devices. A hidden room comes back with its next message, unless it is muted. */
  setRoom(room: string, settings: { muted?: boolean; hidden?: boolean }): Promise<void>
  /** Returns `limit` members (100, at most 1,000) with a name above `after`, by name. It needs the right to write. */
  members(room: string, range?: { after?: string; limit?: number }): Promise<Member[]>
  edit(room: string, seq: number, value: unknown): Promise<void>
  erase(room: string, seq: number): Promise<void>
  /** Requests another route with the member's token, such as `request("GET", "v1/sessions")`, and resolves to its JSON. */
  request(method: string, path: string, value?: unknown): Promise<any>

  /** Passes a small JSON value to the room's current readers. It is neither stored nor retried. */
  signal(room: string, value: unknown): Promise<void>
  /** Call it at each keystroke. Others see the member typing until 6 s after the last signal, a message, or `false`. */
  typing(room: string, isTyping?: boolean): void
  /**
   * Watches which of the room's members are connected, until `false` or `close()`. That needs the right to write. A tab's watched
   * rooms, at most 100, share one further connection, so watch only what is on the screen.
   */
  presence(room: string, isWatched?: boolean): void
  /** Returns the other members who are typing, and in a watched room those who are connected, sorted by name. */
  activity(room: string): { typing: string[]; present: string[] }

  /** Adds a listener, and returns a function that removes it. Every tab gets the events, whichever has the stream. */
  on<Name extends keyof Events>(event: Name, listener: (detail: Events[Name]) => void): () => void
  /** Resolves once the client is online with all edits, and all messages, calls, joins and reads are stored or refused. */
  synced(): Promise<void>
  /** Asks for a new token, opens a new stream, and retries at once. Use it after a sign-in. */
  reconnect(): void
  /**
   * Stops the client. The outbox stays in the storage. If that is memory, this waits up to 10 s for the outbox, and rejects
   * with "unsent" if entries remain. With `forget`, it closes all tabs' clients, and deletes all but the unsent entries.
   */
  close(options?: { forget?: boolean }): Promise<void>
}

/**
 * A stored call. Its methods retry until the gateway accepts or refuses them, but they are not saved in the outbox. They reject
 * with "closed" once the client is closed, and with "reset" once the server turns out to be restored or replaced.
 */
export interface CallHandle {
  readonly actorClass: string
  /** The actor's id. */
  readonly id: string
  readonly seq: number

  /** Waits for the result. Rejects if the call fails or is cancelled, or with the reason of `signal` once that aborts. */
  result(options?: { signal?: AbortSignal }): Promise<any>
  /**
   * Yields what the call emits after the position `after`, each event once and in order. It ends when the call has ended, or
   * when `signal` aborts. It continues by itself after a lost connection or an expired token.
   */
  events(options?: { after?: number; signal?: AbortSignal }): AsyncGenerator<CallEvent, void, undefined>
  /** Cancels or stops the call, or resolves to false if it has ended or got a stop. `running: false` spares a begun call. */
  cancel(options?: { running?: boolean }): Promise<boolean>
  /**
   * Stores a JSON value, by default true, for the call's `ctx.receive`: once, and after this handle's earlier signals.
   * Resolves to false if the call has ended, or if the name is already answered or has timed out.
   * Rejects with "invalid-arguments" if the waiting call refuses the value.
   */
  signal(name: string, value?: unknown): Promise<boolean>
}

export interface CallEvent {
  position: number
  /** The step that has emitted it, or "". */
  step: string
  /** Undefined if the event only discards others. */
  value: any
  /** The positions of earlier events that no longer count, because their step runs again. */
  discards: number[]
  /** The values that this loop has got so far, without the discarded ones. Draw these, and a repeated step shows once. */
  readonly values: any[]
}

/** "busy" means that the gateway answers with 429 or 5xx. The client retries in every state except "closed". */
export type State = "connecting" | "online" | "offline" | "busy" | "unauthorized" | "closed"

export interface Events {
  /** These rooms, their messages or their outbox entries have changed. It is empty if only calls have. */
  change: { rooms: string[] }
  /**
   * Each message after its room was granted or joined, and after this storage's first `connect`: once, in order, and without
   * gaps. Messages wait while there is no listener, also across a reload.
   */
  message: Message
  /** An entry has left the outbox: a message or a started `call` is stored at `seq`, or a call has returned `result`. */
  delivered: { id: string; seq?: number; result?: any; call?: Entry["call"] }
  /** An entry has got a `problem`. It stays in the outbox until `retry` or `discard`, unless `call` has rejected with it. */
  refused: Entry
  state: State
  signal: { room: string; sender: string; value: any }
  /** The result of `activity(room)` has changed. */
  activity: { room: string }
  /** The server was restored or replaced. Rooms are loaded again, and own messages that it lacks are refused as "lost". */
  reset: Record<string, never>
  /** A failure in the background, such as a refused join or a full storage. Without a listener, it goes to the console. */
  error: Error
}

export interface Room {
  name: string
  /** The seqs that the gateway has. `firstSeq` is above `lastSeq` if it has none. */
  firstSeq: number
  lastSeq: number
  /** The last seq that the member has read. */
  position: number
  /** The number of later messages from others. */
  unread: number
  /** True if the gateway has stopped counting, so that there may be more. */
  unreadCapped: boolean
  write: boolean
  closed: boolean
  deleted: boolean
  /** True from `join` until the gateway has described the room. */
  joining: boolean
  muted: boolean
  hidden: boolean
  /** The last message that is not quiet. */
  last: (Message & { shortened?: boolean }) | null
}

export interface Member extends Pick<Room, "position" | "unread" | "unreadCapped"> {
  name: string
  /** The level of its grant, or null if it has only joined. */
  right: "read" | "write" | "moderate" | null
  connected: boolean
  /** When it was last connected, in Unix milliseconds. It is null if it is connected, or never was. */
  lastSeen: number | null
  /** Others see it only with the claim `grant`. */
  muted?: boolean
}

export interface Message {
  room: string
  seq: number
  sender: string
  /** When it was stored, in Unix milliseconds. */
  at: number
  /** When an imported message was originally sent, and otherwise `at`. This is the time to show. */
  sentAt: number
  /** The first of `values`, or undefined if the message is erased or binary. */
  value: any
  /** Other clients can put several values into one message. */
  values: any[]
  /** The exact body, if `values` were parsed from one that may have been meant as text, such as `42` or `"done"`. */
  text?: string
  /** What `send` returned, if this library sent the message. */
  id?: string
  edit?: "replaced" | "erased"
  headers?: Record<string, string>
  base64?: string
}

export interface Entry {
  id: string
  /** When it was saved, in Unix milliseconds. */
  at: number
  /** A message has a `room`, and a call has a `call`. */
  room?: string
  call?: { actorClass: string; id: string; method: string }
  /** The message, or the call's arguments. */
  value: any
  /** Why it is no longer sent. */
  problem?: Problem
}

export interface Problem {
  /**
   * The gateway's problem type without its prefix, such as "forbidden", or one of the client's own: "offline", "no-token",
   * "closed", "discarded", "outbox-full", "storage", "unsent", "lost", "reset", and "uncertain" for an entry that may have
   * taken effect.
   */
  type: string
  /** The HTTP status, or 0. */
  status: number
  message: string
  /** The exception that an actor's method raised. */
  error?: { type: string; message: string }
  /** The room of a refused join. */
  room?: string
}

export class TrilogueError extends Error implements Problem {
  constructor(problem: Problem)
  type: string
  status: number
  error?: { type: string; message: string }
  room?: string
}

/** A sorted table of text, for one member of one gateway. Keys are ASCII, and are compared by their bytes. */
export interface Storage {
  /**
   * Runs `work`, commits all of its writes or none, and resolves to its result. A client runs one transaction at a time.
   * In the mode "durable", the commit must survive a power cut.
   */
  transaction<Result>(work: (table: Table) => Promise<Result>, mode: "read" | "write" | "durable"): Promise<Result>
}

/** Ranges include both ends. */
export interface Table {
  /** Returns the values in the order of their keys. */
  read(from: string, to: string): string[] | Promise<string[]>
  write(key: string, value: string): unknown
  remove(from: string, to: string): unknown
}
