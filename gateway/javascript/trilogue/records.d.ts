// The client's internal data: what it stores, what the gateway sends, and what tabs tell each other.
// Stored records outlive a release, so add fields but never change their meaning.

import type { Entry, Events, Problem } from "../trilogue.js"

/** A message as in `view=messages`. */
export interface WireMessage {
  seq: number
  sender: string
  at: number
  sent_at?: number
  values: any[]
  text?: string
  verbatim?: boolean
  edit?: "replaced" | "erased"
  headers?: Record<string, string>
  base64?: string
  shortened?: boolean
}

export type WireEdit = Pick<WireMessage, "seq" | "edit" | "values" | "text" | "verbatim" | "base64">

export interface WireUnread {
  unread: number
  unread_capped?: boolean
}

export interface WireRow extends WireUnread {
  session: string
  first_seq: number
  last_seq: number
  revision: number
  life: number
  position: number
  write: boolean
  closed?: boolean
  deleted?: boolean
  actor?: boolean
  muted?: boolean
  hidden?: boolean
  last: WireMessage | null
}

/** The rooms in a bucket of the summary, or only the one with this hash. */
export interface WireOutdated {
  bucket: number
  hash?: number
}

export interface MessageRecord extends WireMessage {
  /** The id of its outbox entry, if it was sent from this storage. */
  sentAs?: string
  /** It is known only from its ack, so `at` is the local time. */
  isProvisional?: boolean
}

export interface RoomRecord {
  name: string
  /** Changes whenever the room's messages are dropped, so that a late response is not stored. */
  epoch: string
  joining: boolean
  life: number
  firstSeq: number
  lastSeq: number
  /** `lastSeq` when this epoch began. */
  startSeq: number
  /** The last seq for which any tab has fired a "message" event. */
  firedSeq?: number
  /** If set, messages up to `startSeq` may be new to the member, who lacked the room at this time of the gateway's. */
  absentAt?: number
  /** When this device's user has joined it. */
  joinedAt?: number
  isActor?: boolean
  muted?: boolean
  hidden?: boolean
  /** The last seq that the stream has reported. */
  streamSeq: number
  /** The stored messages have all edits up to `revision`. The gateway has reported `latestRevision`. */
  revision: number
  latestRevision: number
  /** `unread` is the gateway's count after `gatewayPosition`. `position` may be ahead of that. */
  position: number
  gatewayPosition: number
  unread: number
  unreadCapped: boolean
  write: boolean
  closed: boolean
  deleted: boolean
  last: WireMessage | null
}

/** A join or a read position that the gateway has not confirmed. */
export interface PositionRecord {
  room: string
  position: number
  isSent: boolean
  sentAt?: number
  read?: UserTime
  joined?: UserTime
}

/** When the user has done something: `at` by the device's clock, and certainly `after` this time of the gateway's. */
export interface UserTime {
  at: number
  after: number
}

/** A message that was sent from this storage before the server was restored or replaced. */
export interface SuspectRecord {
  room: string
  message: MessageRecord
}

export interface EntryRecord extends Entry {
  order: number
  create?: boolean
  quiet?: boolean
  /** The call leaves the outbox once it is stored. */
  onlyStarts?: boolean
  /** A message's producer number, from its first attempt on. */
  number?: { producer: string; seq: number }
  /** A call's idempotency key, the time of its first attempt, and its seq once it is stored. */
  attempt?: { key: string; at: number; count: number; seq?: number }
}

export type Notice =
  | { type: "change"; rooms: string[] }
  | { type: "queued"; id: string; queue: string; order: number }
  | { type: "delivered"; detail: Events["delivered"] }
  | { type: "refused"; entry: Entry }
  | { type: "discarded"; id: string }
  | { type: "due"; chore: "positions" | "edits" | "suspects" }
  | { type: "signal"; room: string; sender: string; value: any }
  | { type: "wrote"; room: string; senders: string[] }
  | { type: "problem"; problem: Problem }
  | { type: "removed"; room: string }
  | { type: "reset" }
  | { type: "reconnect" }
  | { type: "forget" }
