// The "message" event: each message since the member got its room, once, in order and without gaps.
//
// Each tab has its own cursors, which stand still while it has no listener. They begin at the last seq that any tab has fired.

/** @import { Message } from "../trilogue.js" */
/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { History } from "./history.js" */
/** @import { RoomRecord } from "./records.js" */

import { keyOf } from "./database.js"
import { fetchSeqAtJoining } from "./history.js"
import { publicMessage } from "./messages.js"
import { allRooms, getRoom } from "./rooms.js"
import { Turns } from "./waiting.js"

const PAGE_MESSAGES = 500
const ROOMS_AT_ONCE_MAX = 8
const CURSORS_MAX = 250_000  // A removed room keeps its cursor, because the member may get it again.

export class Feed {
  #parts
  #signal
  #listeners
  /** The last fired seq of each room. @type {Map<string, { epoch: string, seq: number }>} */
  #cursors = new Map()
  /** The rooms that may have unfired messages. @type {Set<string>} */
  #due = new Set()
  /** @type {Set<string>} */
  #reading = new Set()
  #turns = new Turns(ROOMS_AT_ONCE_MAX)

  /**
   * @param {{ gateway: Gateway, database: Database, history: History }} parts @param {AbortSignal} closed
   * @param {{ exist(): boolean, emit(message: Message): void }} listeners
   */
  constructor(parts, closed, listeners) {
    this.#parts = parts
    this.#signal = closed
    this.#listeners = listeners
  }

  /** Sets the cursors, before this client stores anything. */
  async start() {
    for (const { name, epoch, lastSeq, firedSeq, absentAt, joining } of await this.#parts.database.read(allRooms)) {
      const seq = firedSeq ?? (absentAt === undefined ? lastSeq : undefined)
      if (!joining && seq !== undefined) this.#cursors.set(name, { epoch, seq })
      if (seq !== lastSeq) this.#due.add(name)
    }
  }

  /** Looks for what this tab was not told, while it was frozen or by a leader that has died. */
  review() {
    this.#parts.gateway.persist(this.#signal, async () => {
      for (const { name, lastSeq } of await this.#parts.database.read(allRooms)) {
        if (this.#cursors.get(name)?.seq !== lastSeq) this.changed(name)
      }
    })
  }

  /** Forgets the seqs of a server that was restored or replaced. */
  reset() {
    this.#cursors.clear()
  }

  /** Continues, because there is a listener again. */
  resume() {
    for (const name of this.#due) this.changed(name)
  }

  /** @param {string} name */
  async changed(name) {
    this.#due.add(name)
    if (this.#reading.has(name)) return
    this.#reading.add(name)
    while (this.#listeners.exist() && this.#due.delete(name)) {
      await this.#parts.gateway.persist(this.#signal, () => this.#turns.run(() => this.#catchUp(name)))
    }
    this.#reading.delete(name)
  }

  /** @param {string} name */
  async #catchUp(name) {
    const { database, history } = this.#parts
    const room = await database.read(tx => getRoom(tx, name))
    if (!room || room.joining || room.isActor) return
    if (room.revision < room.latestRevision) return  // A stored message may have been erased.
    const cursor = await this.#cursorOf(room)
    cursor.seq = Math.max(cursor.seq, room.firstSeq - 1)
    if (cursor.seq >= room.lastSeq) return
    const to = Math.min(room.lastSeq, cursor.seq + PAGE_MESSAGES)
    const messages = await history.complete(name, { before: to + 1, limit: to - cursor.seq })
    if (this.#cursors.get(name) !== cursor) return
    const unfired = messages.filter(message => message.seq > cursor.seq)
    while (unfired.length && this.#listeners.exist()) this.#listeners.emit(publicMessage(name, unfired.splice(0, 1)[0]))
    cursor.seq = unfired.length ? unfired[0].seq - 1 : to
    if (cursor.seq < room.lastSeq) this.#due.add(name)
    await database.write(tx => noteFired(tx, name, cursor))
  }

  /** @param {RoomRecord} room */
  async #cursorOf({ name, epoch, startSeq, absentAt, joinedAt, lastSeq }) {
    const known = this.#cursors.get(name)
    if (known?.epoch === epoch) return known
    const joinedSeq = absentAt === undefined ? startSeq : await fetchSeqAtJoining(this.#parts.gateway, name, absentAt, joinedAt)
    const firedSeq = Math.min(this.#cursors.get(name)?.seq ?? 0, lastSeq)
    const cursor = { epoch, seq: Math.max(Math.min(joinedSeq, startSeq), firedSeq) }
    this.#cursors.delete(name)
    this.#cursors.set(name, cursor)
    const [oldest] = this.#cursors.keys()
    if (this.#cursors.size > CURSORS_MAX) this.#cursors.delete(oldest)
    return cursor
  }
}

/** @param {Transaction} tx @param {string} name @param {{ epoch: string, seq: number }} cursor */
async function noteFired(tx, name, { epoch, seq }) {
  const room = await getRoom(tx, name)
  if (room?.epoch === epoch && seq > (room.firedSeq ?? 0)) tx.put(keyOf("room", name), { ...room, firedSeq: seq })
}
