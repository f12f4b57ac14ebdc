// One attempt to store a call from the outbox, or to fetch its result.

/** @import { Problem } from "../trilogue.js" */
/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { EntryRecord } from "./records.js" */

import { failure, hasType, isRefusal, problemOf, TrilogueError } from "./errors.js"
import { pathOf } from "./gateway.js"
import { newId } from "./ids.js"
import { deliver, getEntry, refuse, replaceEntry } from "./outbox.js"

const KEY_TRUSTED_MS = 23 * 3600_000  // The system keeps a key for 24 hours.
const WAIT_S = 2
const WAIT_MAX_S = 240

/** @param {string} reason @returns {Problem} */
const uncertain = reason => ({ type: "uncertain", status: 0, message: `The call may have run. ${reason}` })

/**
 * Notes the attempt before it is made.
 * @param {Transaction} tx @param {string} id @param {boolean} isOnline
 */
async function begin(tx, id, isOnline) {
  const entry = await getEntry(tx, id)
  if (!entry?.call || entry.problem) return undefined
  // A key's time runs from the first attempt, and a seq is valid only on the same server. So both wait for the stream.
  if (!isOnline && (!entry.attempt || entry.attempt.seq)) throw failure("offline", "The stream is not open.")
  const attempt = entry.attempt ?? { key: newId(), at: Date.now(), count: 0 }
  if (attempt.seq) return { ...entry, call: entry.call, attempt }
  if (Date.now() - attempt.at > KEY_TRUSTED_MS) {
    await refuse(tx, entry, uncertain("Its key has expired, so another attempt could run it twice."))
    return undefined
  }
  const begun = { ...entry, call: entry.call, attempt: { ...attempt, count: attempt.count + 1 } }
  await replaceEntry(tx, entry, begun)
  return begun
}

/** @param {Gateway} gateway @param {NonNullable<Awaited<ReturnType<typeof begin>>>} entry @param {AbortSignal} signal */
async function request(gateway, { call, value, attempt, onlyStarts }, signal) {
  if (attempt.seq) {
    const path = pathOf("result", call.actorClass, call.id, attempt.seq)
    return gateway.ask("GET", path, { headers: { prefer: `wait=${WAIT_S}` }, signal, extraMs: WAIT_S * 1000 })
  }
  const path = pathOf("actor", call.actorClass, call.id, call.method)
  if (onlyStarts) {
    const headers = { "idempotency-key": attempt.key, prefer: "respond-async" }
    const response = await gateway.ask("POST", path, { value, headers, signal })
    if (response.status === 202) return response
    const message = `${call.actorClass}.${call.method} is read-only, so it cannot be started: use call().`
    throw new TrilogueError({ type: "invalid-request", status: 400, message })
  }
  for (let waitS = WAIT_S; ; waitS = Math.min(4 * waitS, WAIT_MAX_S)) {
    const headers = { "idempotency-key": attempt.key, prefer: `respond-async, wait=${waitS}` }
    try {
      return await gateway.ask("POST", path, { value, headers, signal, extraMs: waitS * 1000 })
    } catch (error) {
      // Only a read-only call times out. It is not stored, so it needs a longer wait.
      if (!hasType(error, "call-timeout") || waitS === WAIT_MAX_S) throw error
    }
  }
}

/**
 * Resolves to whether the call is stored and still without a result. Rejects if it should be tried again later.
 * @param {Gateway} gateway @param {Database} database @param {string} id @param {AbortSignal} signal @param {boolean} isOnline
 */
export async function sendCall(gateway, database, id, signal, isOnline) {
  const entry = await database.write(tx => begin(tx, id, isOnline), "durable")
  if (!entry) return false
  const { attempt } = entry

  /**
   * Another tab may have settled it meanwhile.
   * @param {(tx: Transaction, entry: EntryRecord) => Promise<void>} change
   */
  const settle = change => database.write(async tx => {
    const current = await getEntry(tx, id)
    if (current?.attempt?.key === attempt.key && !current.problem) await change(tx, current)
  })
  try {
    const { status, json } = await request(gateway, entry, signal)
    if (entry.onlyStarts) {
      await settle((tx, current) => deliver(tx, current, { call: entry.call, seq: json.seq }))
      return false
    }
    if (status !== 202) await settle((tx, current) => deliver(tx, current, { result: json }))
    else if (!attempt.seq) await settle((tx, old) => replaceEntry(tx, old, { ...old, attempt: { ...attempt, seq: json.seq } }))
    return status === 202
  } catch (error) {
    if (!isRefusal(error)) throw error
    const isOutcome = error.type === "call-failed" || error.type === "call-rejected"
    const mayHaveRun = !isOutcome && (attempt.seq || (attempt.count > 1 && error.status !== 400) || error.type === "no-result")
    await settle((tx, current) => refuse(tx, current, mayHaveRun ? uncertain(error.message) : problemOf(error)))
    return false
  }
}
