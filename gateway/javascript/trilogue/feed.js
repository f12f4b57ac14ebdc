// The "message" event: each new message of each room once, in order and without gaps, whichever tab has stored it.

/** @import { Message } from "../trilogue.js" */
/** @import { Database } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { History } from "./history.js" */

import { publicMessage } from "./messages.js"
import { allRooms, getRoom } from "./rooms.js"

const PAGE_MESSAGES = 500

export class Feed {
  #parts
  #emit
  #stop = new AbortController()
  #signal
  /** The last emitted seq of each room. @type {Map<string, { epoch: string, seq: number }>} */
  #cursors = new Map()
  /** The rooms that are being read, and whether they have changed again since. @type {Map<string, boolean>} */
  #reading = new Map()
  #started

  /**
   * @param {{ gateway: Gateway, database: Database, history: History }} parts @param {AbortSignal} closed
   * @param {(message: Message) => void} emit
   */
  constructor(parts, closed, emit) {
    this.#parts = parts
    this.#emit = emit
    this.#signal = AbortSignal.any([closed, this.#stop.signal])
    this.#started = parts.gateway.persist(this.#signal, async () => {
      for (const { name, epoch, lastSeq, joining } of await parts.database.read(allRooms)) {
        if (!joining) this.#cursors.set(name, { epoch, seq: lastSeq })
      }
    })
  }

  stop() {
    this.#stop.abort()
  }

  /** @param {string} name */
  async changed(name) {
    const isReading = this.#reading.has(name)
    this.#reading.set(name, true)
    if (isReading) return
    await this.#started
    while (this.#reading.get(name)) {
      this.#reading.set(name, false)
      await this.#parts.gateway.persist(this.#signal, () => this.#catchUp(name))
    }
    this.#reading.delete(name)
  }

  /** @param {string} name */
  async #catchUp(name) {
    const room = await this.#parts.database.read(tx => getRoom(tx, name))
    if (!room || room.joining) {
      this.#cursors.delete(name)
      return
    }
    const known = this.#cursors.get(name)
    const cursor = known?.epoch === room.epoch ? known : { epoch: room.epoch, seq: room.startSeq }
    this.#cursors.set(name, cursor)
    cursor.seq = Math.max(cursor.seq, room.firstSeq - 1)
    while (cursor.seq < room.lastSeq) {
      const to = Math.min(room.lastSeq, cursor.seq + PAGE_MESSAGES)
      const messages = await this.#parts.history.complete(name, { before: to + 1, limit: to - cursor.seq })
      for (const message of messages) {
        if (message.seq > cursor.seq && !this.#signal.aborted) this.#emit(publicMessage(name, message))
      }
      cursor.seq = to
    }
  }
}
