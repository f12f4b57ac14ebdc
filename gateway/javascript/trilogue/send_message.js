// One attempt to send a message from the outbox.

/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { EntryRecord } from "./records.js" */

import { hasType, isRefusal, problemOf } from "./errors.js"
import { pathOf } from "./gateway.js"
import { ID_HEADER, keepMessage, markSent, QUIET_HEADER } from "./messages.js"
import { deliver, dropNumber, getEntry, numbered, queueOf, refuse } from "./outbox.js"
import { ForeignError } from "./responses.js"
import { changeRoom } from "./rooms.js"

/** @typedef {Awaited<ReturnType<typeof numbered>>} NumberedEntry */

/** @param {EntryRecord} entry */
const headersOf = ({ id, quiet }) => ({ [ID_HEADER]: id, ...(quiet && { [QUIET_HEADER]: "true" }) })

/** @param {Gateway} gateway @param {NumberedEntry} entry @param {AbortSignal} signal */
async function post(gateway, entry, signal) {
  const path = pathOf("stream", queueOf(entry))
  const headers = {
    "producer-id": entry.number.producer,
    "producer-epoch": "0",
    "producer-seq": String(entry.number.seq),
    "message-headers": JSON.stringify(headersOf(entry)),
  }
  // The gateway removes the outer brackets, so a value that is an array stays one value.
  const append = () => gateway.ask("POST", path, { value: [entry.value], headers, signal })
  const response = await append().catch(async error => {
    if (!entry.create || !hasType(error, "not-found")) throw error
    await gateway.ask("PUT", path, { signal })
    return append()
  })
  const seq = Number(response.headers.get("stream-next-offset"))
  if (!seq) throw new ForeignError(200)
  return { seq, isAsSent: response.status === 200 && !response.headers.has("trilogue-rewritten") }
}

/** @param {Transaction} tx @param {EntryRecord} entry @param {{ seq: number, isAsSent: boolean }} ack @param {string} member */
async function keepAck(tx, entry, { seq, isAsSent }, member) {
  const message = { seq, sender: member, at: Date.now(), values: [entry.value], headers: headersOf(entry) }
  await changeRoom(tx, queueOf(entry), async room => {
    if (isAsSent) await keepMessage(tx, room, { ...message, isProvisional: true }, member)
    else await markSent(tx, room, seq, entry.id)  // It was rewritten, or stored some time ago and perhaps erased since.
  })
  if (await getEntry(tx, entry.id)) await deliver(tx, entry, { seq })
}

/**
 * Resolves once the entry is stored or refused, or has left the outbox. Rejects if it should be tried again later.
 * @param {Gateway} gateway @param {Database} database @param {string} id @param {AbortSignal} signal
 */
export async function sendMessage(gateway, database, id, signal) {
  const entry = await database.write(async tx => {
    const found = await getEntry(tx, id)
    return found && !found.problem ? numbered(tx, found) : undefined
  }, "durable")
  if (!entry) return

  /**
   * Another tab may have settled or renumbered it meanwhile.
   * @param {(tx: Transaction, entry: EntryRecord) => Promise<void>} change
   */
  const settle = change => database.write(async tx => {
    const current = await getEntry(tx, id)
    if (current?.number?.producer === entry.number.producer) await change(tx, current)
  })
  try {
    const ack = await post(gateway, entry, signal)
    await settle((tx, current) => keepAck(tx, current, ack, gateway.tokens.member))
  } catch (error) {
    if (!isRefusal(error)) throw error
    // The server has forgotten the producer, after a restore or a deletion, or has another message under this number.
    const isWrongNumber = error.type === "producer-seq-reused" || (error.type === "producer-gap" && entry.number.seq > 0)
    await settle((tx, current) => isWrongNumber ? dropNumber(tx, current) : refuse(tx, current, problemOf(error)))
    if (isWrongNumber) await sendMessage(gateway, database, id, signal)
  }
}
