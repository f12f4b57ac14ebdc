// Sends joins and read positions, until the stream has confirmed them or the gateway has declined them.
//
// Each has the time at which the user made it, so a late or repeated request cannot undo a leave on another device.

/** @import { Problem } from "../trilogue.js" */
/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { PositionRecord } from "./records.js" */

import { keyOf } from "./database.js"
import { isRefusal, problemOf } from "./errors.js"
import { dropPosition, getRoom, isConfirmed, pendingPosition } from "./rooms.js"

const REQUEST_MAX_POSITIONS = 500
const CONFIRM_MAX_MS = 2000

/**
 * Resolves to the time after which it should run again, if anything is unconfirmed. A stream shows nothing of a change that
 * another device has undone at once.
 * @param {Gateway} gateway @param {Database} database
 */
export async function positions(gateway, database) {
  /** @type {PositionRecord[]} */
  const pending = await database.read(async tx =>
    [...await tx.all("sent"), ...(await tx.all("position")).filter(one => !one.isSent)])
  const due = pending.filter(record => !record.sentAt || Math.abs(Date.now() - record.sentAt) >= CONFIRM_MAX_MS)
  while (due.length) await send(gateway, database, due.splice(0, REQUEST_MAX_POSITIONS))
  return pending.length ? CONFIRM_MAX_MS : undefined
}

/**
 * Sends a room's queued read position at once. After a leave, the gateway would ignore it, and the room would be unread.
 * @param {Gateway} gateway @param {Database} database @param {string} name
 */
export async function sendBeforeLeaving(gateway, database, name) {
  const record = await database.read(tx => pendingPosition(tx, name))
  if (!record?.position || record.isSent) return
  await post(gateway, [record]).catch(error => {
    if (!isRefusal(error)) throw error
  })
}

/** @param {Gateway} gateway @param {Database} database @param {PositionRecord[]} records */
async function send(gateway, database, records) {
  /** @type {Problem | undefined} */
  let problem
  /** @type {Record<string, number | null> | null} */
  let seqs = null
  try {
    seqs = await post(gateway, records)
  } catch (error) {
    if (!isRefusal(error)) throw error
    problem = problemOf(error)
  }
  if (problem && records.length > 1) {  // One refused room fails the whole request.
    await send(gateway, database, records.slice(0, records.length >> 1))
    await send(gateway, database, records.slice(records.length >> 1))
    return
  }
  await database.write(async tx => {
    for (const record of records) await settle(tx, record, problem ? null : seqs?.[record.room], problem)
  })
}

/**
 * @param {Gateway} gateway @param {PositionRecord[]} records
 * @returns {Promise<Record<string, number | null> | null>}
 */
async function post(gateway, records) {
  const entries = records.map(({ room, position, read, joined }) => {
    const [read_at, joined_at] = [read, joined].map(time => time ? Math.max(gateway.clock.timeOf(time.at), time.after) : 0)
    return [room, read || joined ? { seq: position, read_at, joined_at } : position]
  })
  return (await gateway.ask("POST", "v1/read", { value: Object.fromEntries(entries) })).json
}

/**
 * @param {Transaction} tx @param {PositionRecord} record
 * @param {number | null | undefined} seq What the gateway has made of it, if it tells. @param {Problem} [problem]
 */
async function settle(tx, record, seq, problem) {
  const name = record.room
  if (JSON.stringify(await pendingPosition(tx, name)) !== JSON.stringify(record)) return
  const room = await getRoom(tx, name)
  if (problem && room?.joining) {
    tx.notify({ type: "problem", problem: { ...problem, message: `Cannot join ${name}: ${problem.message}`, room: name } })
  }
  const sent = { ...record, position: Math.min(record.position, seq ?? Infinity), isSent: true, sentAt: Date.now() }
  if (!room || seq === null || isConfirmed(room, sent)) return dropPosition(tx, name)
  tx.changed(name)
  if (room.joining) tx.put(keyOf("position", name), sent)
  else tx.remove(keyOf("position", name))
  if (seq !== undefined && (record.read || record.joined)) tx.put(keyOf("sent", name), sent)
  else tx.remove(keyOf("sent", name))
}
