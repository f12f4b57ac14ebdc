// The outbox in the database.
//
// - A message gets its producer number in the storage before its first attempt, and keeps it. So any tab may send it at any
//   time, and the gateway stores it once.
// - If a number may have stayed unused, its producer is retired, and the room's next message starts a new one.

/** @import { Entry, Events, Problem } from "../trilogue.js" */
/** @import { Transaction } from "./database.js" */
/** @import { EntryRecord } from "./records.js" */

import { keyOf } from "./database.js"
import { failure } from "./errors.js"
import { newId } from "./ids.js"

const OUTBOX_MAX_ENTRIES = 10_000

/**
 * Entries of one queue are sent in order.
 * @param {Entry} entry
 */
export const queueOf = ({ room, call }) => room ?? `${call?.actorClass}/${call?.id}`

/** @param {EntryRecord} entry @returns {Entry} */
export const publicEntry = ({ id, at, room, call, value, problem }) =>
  ({ id, at, ...(call ? { call } : { room }), value, ...(problem && { problem }) })

/**
 * `unsent` leaves out refused entries and stored calls.
 * @param {Transaction} tx @returns {Promise<{order: number, size: number, unsent: number}>}
 */
export const countersOf = async tx => await tx.get("outbox") ?? { order: 0, size: 0, unsent: 0 }

/** @param {Transaction} tx @param {string} id @returns {Promise<EntryRecord | undefined>} */
export const getEntry = (tx, id) => tx.get(keyOf("entry", id))

/** @param {Transaction} tx @returns {Promise<EntryRecord[]>} */
export const allEntries = async tx => (await tx.all("entry")).sort((a, b) => a.order - b.order)

/** @param {EntryRecord | undefined} entry */
const isUnsent = entry => Boolean(entry && !entry.problem && !entry.attempt?.seq)

/**
 * Adds, replaces or removes an entry.
 * @param {Transaction} tx @param {EntryRecord | undefined} old @param {EntryRecord | undefined} entry
 */
export async function replaceEntry(tx, old, entry) {
  const { order, size, unsent } = await countersOf(tx)
  tx.put("outbox", {
    order: Math.max(order, entry?.order ?? 0),
    size: size + Number(Boolean(entry)) - Number(Boolean(old)),
    unsent: unsent + Number(isUnsent(entry)) - Number(isUnsent(old)),
  })
  if (entry) tx.put(keyOf("entry", entry.id), entry)
  else if (old) tx.remove(keyOf("entry", old.id))
  if (isUnsent(entry) !== isUnsent(old) || !entry || !old || entry.problem) tx.changed((entry ?? old)?.room)
}

/**
 * Puts an entry at the end of the outbox.
 * @param {Transaction} tx @param {Omit<EntryRecord, "order">} fields @param {EntryRecord} [old]
 */
export async function append(tx, fields, old) {
  const entry = { ...fields, order: (await countersOf(tx)).order + 1 }
  await replaceEntry(tx, old, entry)
  if (entry.problem) tx.notify({ type: "refused", entry: publicEntry(entry) })
  else tx.notify({ type: "queued", id: entry.id, queue: queueOf(entry), order: entry.order })
}

/**
 * Appends a new entry, if there is space.
 * @param {Transaction} tx @param {Omit<EntryRecord, "order" | "at">} fields
 */
export async function enqueue(tx, fields) {
  if ((await countersOf(tx)).size >= OUTBOX_MAX_ENTRIES) {
    throw failure("outbox-full", `The outbox has ${OUTBOX_MAX_ENTRIES} entries: wait for synced(), or discard refused ones.`)
  }
  await append(tx, { ...fields, at: Date.now() })
}

/**
 * Returns a message's entry with its number.
 * @param {Transaction} tx @param {EntryRecord} entry
 */
export async function numbered(tx, entry) {
  if (entry.number) return { ...entry, number: entry.number }
  const key = keyOf("producer", queueOf(entry))
  /** @type {{ producer: string, seq: number }} */
  const number = await tx.get(key) ?? { producer: newId(), seq: 0 }
  tx.put(key, { ...number, seq: number.seq + 1 })
  await replaceEntry(tx, entry, { ...entry, number })
  return { ...entry, number }
}

/** @param {Transaction} tx @param {EntryRecord} entry */
async function retireProducer(tx, entry) {
  const key = keyOf("producer", queueOf(entry))
  if (entry.number && (await tx.get(key))?.producer === entry.number.producer) tx.remove(key)
}

/**
 * Takes the number from a message that is certainly not stored under it.
 * @param {Transaction} tx @param {EntryRecord} entry
 */
export async function dropNumber(tx, entry) {
  await retireProducer(tx, entry)
  await replaceEntry(tx, entry, { ...entry, number: undefined })
}

/**
 * A refused message keeps its number, because an earlier attempt may be stored.
 * @param {Transaction} tx @param {EntryRecord} entry @param {Problem} problem
 */
export async function refuse(tx, entry, problem) {
  await retireProducer(tx, entry)
  await replaceEntry(tx, entry, { ...entry, problem })
  tx.notify({ type: "refused", entry: publicEntry({ ...entry, problem }) })
}

/** @param {Transaction} tx @param {EntryRecord} entry @param {Omit<Events["delivered"], "id">} outcome */
export async function deliver(tx, entry, outcome) {
  await replaceEntry(tx, entry, undefined)
  tx.notify({ type: "delivered", detail: { id: entry.id, ...outcome } })
}

/** @param {Transaction} tx @param {string} id */
export async function retry(tx, id) {
  const entry = await getEntry(tx, id)
  if (entry?.problem) await append(tx, { ...entry, problem: undefined, attempt: undefined }, entry)
}

/** @param {Transaction} tx @param {string} id */
export async function discard(tx, id) {
  const entry = await getEntry(tx, id)
  if (!entry) return
  await retireProducer(tx, entry)
  await replaceEntry(tx, entry, undefined)
  tx.notify({ type: "discarded", id })
}
