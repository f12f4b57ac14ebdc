// Takes over the IndexedDB of the chat page of release 0.3: its unsent messages with their producer numbers, and its joins.
//
// Entries are copied first and deleted afterwards, and each copy leaves a mark. So a crash or a second tab neither loses nor
// repeats one. The old database is emptied but not deleted, because a tab with the old page may still add to it.

/** @import { Database, Transaction } from "./database.js" */

import { keyOf } from "./database.js"
import { commitOf, resultOf } from "./indexeddb_storage.js"
import { append } from "./outbox.js"
import { join } from "./rooms.js"

/**
 * @typedef {{ key: number, session: string, producer: string, n: number, at: number,
 *   value: { id: string }, refused?: string }} OldEntry
 * @typedef {{ name: string, listed: boolean, revision: number | null, read: number, readSent: number }} OldSession
 */

/**
 * Returns undefined if there is no such database.
 * @param {string} name
 */
async function openExisting(name) {
  const request = indexedDB.open(name)
  request.addEventListener("upgradeneeded", () => request.transaction?.abort())
  try {
    return await resultOf(request)
  } catch (error) {
    if (error instanceof DOMException && error.name === "AbortError") return undefined
    throw error
  }
}

/** @param {Transaction} tx @param {OldEntry[]} entries @param {OldSession[]} sessions */
async function adopt(tx, entries, sessions) {
  const neverRead = new Set(sessions.filter(session => session.revision === null).map(session => session.name))
  for (const { session, producer, n, at, value, refused } of entries) {
    if (await tx.get(keyOf("adopted", value.id))) continue
    tx.put(keyOf("adopted", value.id), true)
    const problem = refused ? { type: "invalid-request", status: 400, message: refused } : undefined
    const number = { producer, seq: n }
    await append(tx, { id: value.id, at, room: session, value, number, create: neverRead.has(session), problem })
  }
  for (const { name, listed, read, readSent } of sessions) if (listed && read > readSent) await join(tx, name, read)
}

/** @param {Database} database @param {URL} root @param {string} member */
export async function takeOverReleasedPage(database, root, member) {
  if (root.origin !== globalThis.location?.origin) return
  const old = await openExisting(`trilogue ${root.pathname} ${member}`)
  if (!old) return
  try {
    const reading = old.transaction(["outbox", "sessions"])
    /** @type {[OldEntry[], OldSession[]]} */
    const [entries, sessions] = await Promise.all([
      resultOf(reading.objectStore("outbox").getAll()),
      resultOf(reading.objectStore("sessions").getAll()),
    ])
    await database.write(tx => adopt(tx, entries, sessions), "durable")
    const clearing = old.transaction(["outbox", "sessions", "messages"], "readwrite")
    for (const { key } of entries) clearing.objectStore("outbox").delete(key)
    clearing.objectStore("sessions").clear()
    clearing.objectStore("messages").clear()
    await commitOf(clearing)
  } finally {
    old.close()
  }
}
