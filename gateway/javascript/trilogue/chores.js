// Background work that is listed in the database: sending read positions, fetching edits, and looking for lost messages.

/** @import { Database } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { SuspectRecord } from "./records.js" */

import { keyOf } from "./database.js"
import { failure, hasType, isRefusal } from "./errors.js"
import { pathOf } from "./gateway.js"
import { fetchRange } from "./history.js"
import { dropMessages, idOf, keepEdits, QUIET_HEADER } from "./messages.js"
import { append, getEntry } from "./outbox.js"
import { positions } from "./positions.js"
import { ForeignError } from "./responses.js"
import { changeRoom, getRoom, saveRoom } from "./rooms.js"

const LOST = { type: "lost", status: 0, message: "The server was restored or replaced, and no longer has this message." }

/**
 * Works on all items, so that a failing one blocks no other, and then throws the last failure.
 * @template T @param {Iterable<T>} items @param {(item: T) => Promise<void>} work
 */
async function tryEach(items, work) {
  let last
  for (const item of items) {
    try {
      await work(item)
    } catch (error) {
      if (hasType(error, "offline")) throw error
      last = error
    }
  }
  if (last) throw last
}

/** @param {Gateway} gateway @param {Database} database */
async function edits(gateway, database) {
  await tryEach(await database.read(tx => tx.all("stale")), async name => {
    try {
      await fetchEdits(gateway, database, name)
    } catch (error) {
      if (!isRefusal(error)) throw error
      await database.write(tx => changeRoom(tx, name, room => {  // Any stored message may have been erased.
        dropMessages(tx, name)
        Object.assign(room, { revision: room.latestRevision, last: null })
      }))
    }
    await database.write(async tx => {
      const room = await getRoom(tx, name)
      if (!room || room.revision >= room.latestRevision) tx.remove(keyOf("stale", name))
      tx.changed(name)
    })
  })
}

/**
 * Applies all edits that the gateway has for a room.
 * @param {Gateway} gateway @param {Database} database @param {string} name
 */
export async function fetchEdits(gateway, database, name) {
  for (;;) {
    const before = await database.read(tx => getRoom(tx, name))
    if (!before) return
    const { json, headers } = await gateway.ask("GET", `${pathOf("stream", name)}?view=edits&revision=${before.revision}`)
    if (!headers.has("stream-revision")) throw new ForeignError(200)
    const revision = Number(headers.get("stream-revision"))
    if (revision < before.latestRevision && revision <= before.revision) throw failure("unavailable", "Edits are missing.")
    const isApplied = await database.write(async tx => {
      const room = await getRoom(tx, name)
      if (room?.epoch !== before.epoch || room.revision !== before.revision) return false
      // The stream may have brought later edits meanwhile. If so, the room stays stale, and they are applied again.
      await keepEdits(tx, room, json, revision)
      saveRoom(tx, room)
      return true
    })
    if (isApplied && headers.has("stream-up-to-date")) return
  }
}

/** @param {Gateway} gateway @param {Database} database */
async function suspects(gateway, database) {
  /** @type {Map<string, SuspectRecord["message"][]>} */
  const byRoom = new Map()
  for (const { room, message } of await database.read(tx => tx.all("suspect"))) {
    byRoom.set(room, [...byRoom.get(room) ?? [], message])
  }
  await tryEach(byRoom, async ([room, messages]) => {
    messages.sort((a, b) => a.seq - b.seq)
    const missing = await findMissing(gateway, room, messages)
    await database.write(async tx => {
      for (const message of messages) {
        const id = message.sentAs ?? ""
        const isDue = missing.includes(message) && await tx.get(keyOf("suspect", id)) && !await getEntry(tx, id)
        const quiet = message.headers?.[QUIET_HEADER] === "true" || undefined
        if (isDue) await append(tx, { id, at: message.at, room, value: message.values[0], quiet, problem: LOST })
        tx.remove(keyOf("suspect", id))
      }
      tx.changed(room)
    })
  })
}

/** @param {Gateway} gateway @param {string} room @param {SuspectRecord["message"][]} sent In the order of their seqs. */
async function findMissing(gateway, room, sent) {
  const before = sent[sent.length - 1].seq + 1
  try {
    const { messages, firstSeq } = await fetchRange(gateway, room, { before, limit: before - sent[0].seq })
    const own = new Map(messages.filter(one => one.sender === gateway.tokens.member).map(one => [one.seq, one]))
    return sent.filter(({ seq, sentAs }) => {
      const found = own.get(seq)
      return seq >= firstSeq && !(found && (found.edit || idOf(found) === sentAs))
    })
  } catch (error) {
    if (!isRefusal(error)) throw error
    return []  // They may have been erased, and a member who has lost the room could not send them again.
  }
}

export const CHORES = { positions, edits, suspects }
