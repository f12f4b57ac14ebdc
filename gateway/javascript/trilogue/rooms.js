// Rooms in the database, with the joins and read positions that the gateway has not confirmed yet.

/** @import { Room } from "../trilogue.js" */
/** @import { Transaction } from "./database.js" */
/** @import { PositionRecord, RoomRecord, UserTime, WireRow, WireUnread } from "./records.js" */

import { keyOf } from "./database.js"
import { newId } from "./ids.js"
import { dropMessages, extend, keepMessage, publicMessage, storedMessages, suspect, trim } from "./messages.js"
import { allEntries, append, replaceEntry } from "./outbox.js"

const PREVIEW_MAX_CHARACTERS = 1024
const LOG_CLOCK_MAX_MS = 5000  // How far the time of a message may lag behind the gateway's clock.

/** @param {string} name @returns {RoomRecord} */
const newRoom = name => ({
  name,
  epoch: newId(),
  joining: true,
  life: 0,
  firstSeq: 1,
  lastSeq: 0,
  startSeq: 0,
  streamSeq: 0,
  revision: 0,
  latestRevision: 0,
  position: 0,
  gatewayPosition: 0,
  unread: 0,
  unreadCapped: false,
  write: true,
  closed: false,
  deleted: false,
  last: null,
})

/** @param {RoomRecord} room @returns {Room} */
export function publicRoom(room) {
  const { name, firstSeq, lastSeq, position, write, closed, deleted, joining, muted = false, hidden = false } = room
  const unread = position > room.gatewayPosition ? Math.min(room.unread, Math.max(0, lastSeq - position)) : room.unread
  const unreadCapped = room.unreadCapped && unread === room.unread
  const last = room.last && publicMessage(name, room.last)
  return { name, firstSeq, lastSeq, position, unread, unreadCapped, write, closed, deleted, joining, muted, hidden, last }
}

/** @param {Transaction} tx @param {string} name @returns {Promise<RoomRecord | undefined>} */
export const getRoom = (tx, name) => tx.get(keyOf("room", name))

/** @param {Transaction} tx @returns {Promise<RoomRecord[]>} */
export const allRooms = tx => tx.all("room")

/** @param {RoomRecord} room @returns {RoomRecord} */
export function withShortPreview(room) {
  if (!room.last || JSON.stringify(room.last).length <= PREVIEW_MAX_CHARACTERS) return room
  const { seq, sender, at, sent_at, edit } = room.last
  return { ...room, last: { seq, sender, at, sent_at, edit, values: [], shortened: true } }
}

/** @param {Transaction} tx @param {RoomRecord} room */
export function saveRoom(tx, room) {
  tx.put(keyOf("room", room.name), tx.hasSpace ? room : withShortPreview(room))
  tx.changed(room.name)
  if (room.revision >= room.latestRevision) return
  tx.put(keyOf("stale", room.name), room.name)
  tx.notify({ type: "due", chore: "edits" })
}

/**
 * Changes a room, if it is stored.
 * @param {Transaction} tx @param {string} name @param {(room: RoomRecord) => unknown} change
 */
export async function changeRoom(tx, name, change) {
  const room = await getRoom(tx, name)
  if (!room) return
  await change(room)
  saveRoom(tx, room)
}

/** @param {Transaction} tx @param {string} name */
function removeRoom(tx, name) {
  for (const kind of ["room", "stale", "position", "sent"]) tx.remove(keyOf(kind, name))
  dropMessages(tx, name)
  tx.changed(name)
  tx.notify({ type: "removed", room: name })
}

/**
 * Removes a room that the stream no longer has. What the user has done in it may be newer than that, so the gateway decides.
 * @param {Transaction} tx @param {RoomRecord} room
 */
export async function loseRoom(tx, { name, joining }) {
  const pending = await pendingPosition(tx, name)
  if (!joining) removeRoom(tx, name)
  if (!joining && pending?.joined) saveRoom(tx, { ...newRoom(name), joinedAt: pending.joined.at })
  if (joining || pending?.joined || pending?.read) queuePosition(tx, { room: name, position: 0, ...pending })
}

/**
 * Applies a row of the stream.
 * @param {Transaction} tx @param {WireRow} row @param {string} member
 * @param {(joinedAt?: number) => number} absentAt Returns a time of the gateway's at which the member lacked a new room.
 */
export async function keepRow(tx, row, member, absentAt) {
  const old = await getRoom(tx, row.session)
  const isNewLife = old && !old.joining && old.life !== row.life  // It was deleted. Its seqs continue.
  const room = !old || isNewLife ? newRoom(row.session) : old
  const before = JSON.stringify(old)
  const wasJoining = old?.joining
  if (isNewLife) dropMessages(tx, room.name)
  if (room.joining) {
    if (!room.last) room.revision = row.revision  // Otherwise a sent message is stored already, and may have been edited.
    Object.assign(room, { joining: false, life: row.life, startSeq: isNewLife ? old.lastSeq : row.last_seq })
    const at = absentAt(room.joinedAt)
    if (!isNewLife && row.last && row.last.at >= at - LOG_CLOCK_MAX_MS) room.absentAt = at
    else room.firedSeq = room.startSeq
  }
  const isNews = row.last_seq > room.streamSeq || row.revision > room.latestRevision
  Object.assign(room, { write: row.write, closed: row.closed ?? false, deleted: row.deleted ?? false, isActor: row.actor })
  Object.assign(room, { muted: row.muted, hidden: row.hidden })
  room.streamSeq = Math.max(room.streamSeq, row.last_seq)
  room.latestRevision = Math.max(room.latestRevision, row.revision)
  await keepPosition(tx, room, row, wasJoining)
  trim(tx, room, row.first_seq)
  const isWidened = row.first_seq < room.firstSeq  // The grant now begins earlier.
  room.firstSeq = row.first_seq
  extend(tx, room, row.last_seq)
  if (row.last && (isNews || isWidened)) {
    if (!row.last.shortened) await keepMessage(tx, room, row.last, member)
    else if (row.last.seq >= (room.last?.seq ?? 0) && row.revision >= room.revision) room.last = row.last
  }
  if (JSON.stringify(room) !== before) saveRoom(tx, room)
}

/**
 * The gateway's position counts, also if it has gone back, unless a higher one is on its way there.
 * @param {Transaction} tx @param {RoomRecord} room @param {{ position: number } & WireUnread} fromGateway
 */
export async function keepPosition(tx, room, fromGateway, wasJoining = false) {
  const mayBePending = wasJoining || room.position > Math.min(room.gatewayPosition, fromGateway.position)
  const pending = mayBePending ? await pendingPosition(tx, room.name) : undefined
  room.position = Math.max(pending?.position ?? 0, fromGateway.position)
  room.gatewayPosition = fromGateway.position
  if (pending?.isSent) tx.remove(keyOf("position", room.name))
  if (pending?.isSent && isConfirmed(room, pending)) tx.remove(keyOf("sent", room.name))
  keepUnread(room, fromGateway)
}

/** @param {RoomRecord} room @param {WireUnread} count */
export function keepUnread(room, count) {
  room.unread = count.unread
  room.unreadCapped = count.unread_capped ?? false
}

/** @param {Transaction} tx @param {string} name @returns {Promise<PositionRecord | undefined>} */
export const pendingPosition = async (tx, name) => await tx.get(keyOf("position", name)) ?? tx.get(keyOf("sent", name))

/** @param {RoomRecord} room @param {PositionRecord} record */
export const isConfirmed = (room, record) => !room.joining && room.gatewayPosition >= record.position

/** @param {Transaction} tx @param {Omit<PositionRecord, "isSent">} record */
function queuePosition(tx, record) {
  tx.put(keyOf("position", record.room), { ...record, isSent: false, sentAt: undefined })
  tx.remove(keyOf("sent", record.room))
  tx.notify({ type: "due", chore: "positions" })
}

/**
 * Forgets a room's pending join or read position.
 * @param {Transaction} tx @param {string} name
 */
export async function dropPosition(tx, name) {
  for (const kind of ["position", "sent"]) tx.remove(keyOf(kind, name))
  tx.changed(name)
  const room = await getRoom(tx, name)
  if (room?.joining) removeRoom(tx, name)
  else if (room) saveRoom(tx, { ...room, position: room.gatewayPosition })
}

/**
 * A stored room is joined too, because the member may have left it a moment ago.
 * @param {Transaction} tx @param {string} name @param {number} position @param {UserTime} [joined]
 */
export async function join(tx, name, position = 0, joined = undefined) {
  if (!await getRoom(tx, name)) saveRoom(tx, { ...newRoom(name), position, joinedAt: joined?.at })
  queuePosition(tx, { room: name, position, ...await pendingPosition(tx, name), joined })
}

/** @param {Transaction} tx @param {string} name @param {number} seq @param {UserTime} read @param {boolean} hasLeft */
export async function markRead(tx, name, seq, read, hasLeft) {
  const room = await getRoom(tx, name)
  const position = Math.min(seq, room?.lastSeq ?? 0)
  if (!room || position <= (hasLeft ? 0 : room.position)) return  // After a leave, the stored position may be outdated.
  saveRoom(tx, { ...room, position: Math.max(room.position, position) })
  const pending = await pendingPosition(tx, name)
  queuePosition(tx, { room: name, position, read, joined: pending?.joined ?? (room.joining ? read : undefined) })
}

/**
 * Removes the rooms that a new stream has not listed, except those still to be joined.
 * @param {Transaction} tx @param {Set<string>} listed
 */
export async function keepOnly(tx, listed) {
  for (const room of await allRooms(tx)) {
    if (!listed.has(room.name)) await loseRoom(tx, room)
  }
}

/**
 * Drops all that came from a server that has since been restored or replaced.
 * @param {Transaction} tx
 */
export async function startOver(tx) {
  for (const room of await allRooms(tx)) {
    for (const message of await storedMessages(tx, room.name)) suspect(tx, room.name, message)
    removeRoom(tx, room.name)
    if (room.joining) await join(tx, room.name)
  }
  for (const entry of await allEntries(tx)) {
    // A stored call's seq may now belong to another call, so it is sent again with its key.
    if (!entry.attempt?.seq || entry.problem) continue
    await append(tx, { ...entry, attempt: { ...entry.attempt, seq: undefined } }, entry)
  }
  tx.put("listed", Date.now())
  tx.notify({ type: "reset" })
}

/**
 * Deletes everything but the unsent entries, and ends all clients that have this storage open.
 * @param {Transaction} tx
 */
export async function forgetRooms(tx) {
  for (const kind of ["room", "message", "stale", "suspect", "position", "sent", "producer"]) tx.removeAll(kind)
  for (const key of ["stream", "listed"]) tx.remove(key)
  for (const entry of await allEntries(tx)) if (entry.attempt?.seq) await replaceEntry(tx, entry, undefined)
  tx.put("forgotten", newId())
}
