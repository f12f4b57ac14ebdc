// Rooms in the database, with the joins and read positions that the gateway has not confirmed yet.

/** @import { Room } from "../trilogue.js" */
/** @import { Transaction } from "./database.js" */
/** @import { PositionRecord, RoomRecord, WireRow, WireUnread } from "./records.js" */

import { keyOf } from "./database.js"
import { newId } from "./ids.js"
import { dropMessages, extend, keepMessage, publicMessage, storedMessages, suspect, trim } from "./messages.js"
import { allEntries, append } from "./outbox.js"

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
  const { name, firstSeq, lastSeq, position, write, closed, deleted, joining } = room
  const unread = position > room.gatewayPosition ? Math.min(room.unread, Math.max(0, lastSeq - position)) : room.unread
  const unreadCapped = room.unreadCapped && unread === room.unread
  const last = room.last && publicMessage(name, room.last)
  return { name, firstSeq, lastSeq, position, unread, unreadCapped, write, closed, deleted, joining, last }
}

/** @param {Transaction} tx @param {string} name @returns {Promise<RoomRecord | undefined>} */
export const getRoom = (tx, name) => tx.get(keyOf("room", name))

/** @param {Transaction} tx @returns {Promise<RoomRecord[]>} */
export const allRooms = tx => tx.all("room")

/** @param {Transaction} tx @param {RoomRecord} room */
export function saveRoom(tx, room) {
  tx.put(keyOf("room", room.name), room)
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
export function removeRoom(tx, name) {
  for (const kind of ["room", "stale", "position"]) tx.remove(keyOf(kind, name))
  dropMessages(tx, name)
  tx.changed(name)
}

/**
 * Applies a row of the stream.
 * @param {Transaction} tx @param {WireRow} row @param {string} member
 */
export async function keepRow(tx, row, member) {
  const old = await getRoom(tx, row.session)
  const isNewLife = old && !old.joining && old.life !== row.life  // It was deleted. Its seqs continue.
  const room = !old || isNewLife ? newRoom(row.session) : old
  const before = JSON.stringify(old)
  if (isNewLife) dropMessages(tx, room.name)
  if (room.joining) {
    if (!room.last) room.revision = row.revision  // Otherwise a sent message is stored already, and may have been edited.
    Object.assign(room, { joining: false, life: row.life, startSeq: isNewLife ? old.lastSeq : row.last_seq })
    await confirmJoin(tx, row)
  }
  const isNews = row.last_seq > room.streamSeq || row.revision > room.latestRevision
  Object.assign(room, { write: row.write, closed: row.closed ?? false, deleted: row.deleted ?? false })
  room.streamSeq = Math.max(room.streamSeq, row.last_seq)
  room.latestRevision = Math.max(room.latestRevision, row.revision)
  keepPosition(room, row)
  trim(tx, room, row.first_seq)
  extend(tx, room, row.last_seq)
  if (row.last && isNews) {
    if (!row.last.shortened) await keepMessage(tx, room, row.last, member)
    else if (row.last.seq >= (room.last?.seq ?? 0) && row.revision >= room.revision) room.last = row.last
  }
  if (JSON.stringify(room) !== before) saveRoom(tx, room)
}

/** @param {RoomRecord} room @param {{ position: number } & WireUnread} fromGateway */
export function keepPosition(room, fromGateway) {
  room.position = Math.max(room.position, fromGateway.position)
  room.gatewayPosition = fromGateway.position
  keepUnread(room, fromGateway)
}

/** @param {RoomRecord} room @param {WireUnread} count */
export function keepUnread(room, count) {
  room.unread = count.unread
  room.unreadCapped = count.unread_capped ?? false
}

/** @param {Transaction} tx @param {WireRow} row */
async function confirmJoin(tx, row) {
  /** @type {PositionRecord | undefined} */
  const pending = await tx.get(keyOf("position", row.session))
  if (pending?.isSent) tx.remove(keyOf("position", row.session))
}

/** @param {Transaction} tx @param {RoomRecord} room */
function queuePosition(tx, { name, position }) {
  tx.put(keyOf("position", name), { room: name, position, isSent: false })
  tx.notify({ type: "due", chore: "positions" })
}

/** @param {Transaction} tx @param {string} name @param {number} position */
export async function join(tx, name, position = 0) {
  if (await getRoom(tx, name)) return
  const room = { ...newRoom(name), position }
  saveRoom(tx, room)
  queuePosition(tx, room)
}

/** @param {Transaction} tx @param {string} name @param {number} seq */
export async function markRead(tx, name, seq) {
  const room = await getRoom(tx, name)
  if (!room || Math.min(seq, room.lastSeq) <= room.position) return
  room.position = Math.min(seq, room.lastSeq)
  saveRoom(tx, room)
  queuePosition(tx, room)
}

/**
 * Removes the rooms that a new stream has not listed, except those still to be joined.
 * @param {Transaction} tx @param {Set<string>} listed
 */
export async function keepOnly(tx, listed) {
  for (const room of await allRooms(tx)) {
    if (listed.has(room.name)) continue
    if (room.joining) queuePosition(tx, room)
    else removeRoom(tx, room.name)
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
  tx.notify({ type: "reset" })
}

/**
 * Deletes everything received, and stops the stream from writing more.
 * @param {Transaction} tx
 */
export function forgetRooms(tx) {
  for (const kind of ["room", "message", "stale", "suspect"]) tx.removeAll(kind)
  tx.remove("stream")
}
