// Received messages in the database. These functions change the room's record in place, and the caller saves it.
//
// - Messages are keyed by seq, so duplicates are harmless.
// - An edit is stored even before its message arrives, so that a late response cannot bring back erased text.

/** @import { Message } from "../trilogue.js" */
/** @import { Transaction } from "./database.js" */
/** @import { MessageRecord, RoomRecord, WireEdit, WireMessage } from "./records.js" */

import { keyOf } from "./database.js"
import { deliver, getEntry } from "./outbox.js"

export const ID_HEADER = "trilogue-id"
export const QUIET_HEADER = "trilogue-quiet"
const KEPT_MESSAGES = 1000  // Each time a room has grown by this many, all but the newest this many are dropped.

/**
 * The chat page of release 0.3 put the id into the value.
 * @param {WireMessage} message @returns {unknown}
 */
export const idOf = message => message.headers?.[ID_HEADER] ?? message.values[0]?.id

/**
 * An earlier release keeps a message's `text` when it stores an edit, so after an edit it counts only if it gives the values.
 * @param {MessageRecord} record
 */
function exactText({ text, edit, values, shortened }) {
  if (!text || !edit || (shortened && edit !== "erased")) return text
  try {
    return JSON.stringify(JSON.parse(`[${text}]`)) === JSON.stringify(values) ? text : undefined
  } catch {
    return undefined  // It was shortened.
  }
}

/** @param {string} room @param {MessageRecord} record @returns {Message} */
export function publicMessage(room, record) {
  const { sentAs, isProvisional: _, sent_at: sentAt = record.at, text: __, verbatim, headers: allHeaders = {}, ...fields } = record
  const { [ID_HEADER]: id = sentAs, ...headers } = allHeaders
  const hasHeaders = Object.keys(headers).length > 0 && record.edit !== "erased"
  // An earlier release stores no form with an edit, so a string from `client.edit` then has a `text` with quotes.
  const isOwnString = id && record.edit && !verbatim && record.values.length === 1 && typeof record.values[0] === "string"
  const text = isOwnString ? undefined : exactText(record)
  return { room, ...fields, sentAt, value: fields.values[0], ...(text && { text }), ...(id && { id }), ...(hasHeaders && { headers }) }
}

/** @param {Transaction} tx @param {string} room @param {number} from @param {number} to @returns {Promise<MessageRecord[]>} */
export async function storedMessages(tx, room, from = 0, to = Number.MAX_SAFE_INTEGER) {
  const records = await tx.range(keyOf("message", room, from), keyOf("message", room, to))
  return records.filter(record => "sender" in record)
}

/** @param {Transaction} tx @param {string} room @param {number} upto */
export function dropMessages(tx, room, upto = Number.MAX_SAFE_INTEGER) {
  if (upto > 0) tx.remove(keyOf("message", room, 0), keyOf("message", room, upto))
}

/** @param {Transaction} tx @param {RoomRecord} room @param {number} firstSeq */
export function trim(tx, room, firstSeq) {
  if (firstSeq <= room.firstSeq) return
  dropMessages(tx, room.name, firstSeq - 1)
  room.firstSeq = firstSeq
  if (room.last && room.last.seq < firstSeq) room.last = null
}

/** @param {Transaction} tx @param {RoomRecord} room @param {number} lastSeq */
export function extend(tx, room, lastSeq) {
  if (Math.floor(lastSeq / KEPT_MESSAGES) > Math.floor(room.lastSeq / KEPT_MESSAGES)) {
    dropMessages(tx, room.name, lastSeq - KEPT_MESSAGES)
  }
  room.lastSeq = Math.max(room.lastSeq, lastSeq)
}

/**
 * Notes a sent message that the server may have lost.
 * @param {Transaction} tx @param {string} room @param {MessageRecord} message
 */
export function suspect(tx, room, message) {
  if (!message.sentAs || message.edit === "erased") return
  tx.put(keyOf("suspect", message.sentAs), { room, message })
  tx.notify({ type: "due", chore: "suspects" })
}

/**
 * An erasure is final, and takes the headers too.
 * @template {WireEdit} T @param {T} message @param {WireEdit} edit @returns {T}
 */
function edited(message, { edit, values, text, verbatim, base64 }) {
  const changed = message.edit === "erased" ? message : { ...message, edit, values, text, verbatim, base64, shortened: undefined }
  return changed.edit === "erased" ? { ...changed, headers: undefined } : changed
}

/**
 * Stores a message. One of the member's own counts as the ack of its entry.
 * @param {Transaction} tx @param {RoomRecord} room @param {MessageRecord} message @param {string} member
 */
export async function keepMessage(tx, room, message, member) {
  const key = keyOf("message", room.name, message.seq)
  /** @type {MessageRecord | undefined} */
  const old = await tx.get(key)
  const id = message.sender === member ? idOf(message) : undefined
  const isReplaced = old?.sentAs && !message.edit && id !== old.sentAs  // by a server whose stream has not begun yet
  if (old && isReplaced && "sender" in old) suspect(tx, room.name, old)
  let kept = { ...message, sentAs: isReplaced ? undefined : old?.sentAs }
  if (old && !isReplaced && message.isProvisional && "sender" in old) kept = { ...old, sentAs: old.sentAs }
  else if (old?.edit && !isReplaced) kept = edited(kept, old)

  const entry = typeof id === "string" && /^\w+$/.test(id) ? await getEntry(tx, id) : undefined
  if (entry?.room === room.name) {
    kept.sentAs = entry.id
    await deliver(tx, entry, { seq: message.seq })
  }
  extend(tx, room, message.seq)
  if (message.seq < room.firstSeq) return
  if (tx.hasSpace) tx.put(key, kept)
  else tx.remove(key)
  if (message.seq >= (room.last?.seq ?? 0) && kept.headers?.[QUIET_HEADER] !== "true") room.last = kept
}

/**
 * Notes which entry a seq came from, without its content.
 * @param {Transaction} tx @param {RoomRecord} room @param {number} seq @param {string} id
 */
export async function markSent(tx, room, seq, id) {
  const key = keyOf("message", room.name, seq)
  if (!await tx.get(key)) tx.put(key, { seq, sentAs: id })
  extend(tx, room, seq)
}

/** @param {Transaction} tx @param {RoomRecord} room @param {WireEdit[]} edits @param {number} revision */
export async function keepEdits(tx, room, edits, revision) {
  for (const edit of edits.filter(({ seq }) => seq >= room.firstSeq)) {
    const key = keyOf("message", room.name, edit.seq)
    if (tx.hasSpace) tx.put(key, edited(await tx.get(key) ?? edit, edit))
    else tx.remove(key)
    if (room.last?.seq === edit.seq) room.last = edited(room.last, edit)
  }
  room.revision = revision
  room.latestRevision = Math.max(room.latestRevision, revision)
}
