// Transactions on JSON records, over any storage. A transaction's notices are published only after it has committed.
//
// key                 record
// member              whose storage this is
// system              the `system` of the last stream
// stream              the id of the only stream that may write
// room/ROOM           RoomRecord
// message/ROOM/SEQ    MessageRecord, or a WireEdit whose message has not arrived
// stale/ROOM          the name of a room that lacks edits
// position/ROOM       PositionRecord
// sent/ROOM           a PositionRecord that the gateway has taken, and that the stream has not confirmed
// listed              a time at which the stored rooms were all that the member had
// evicted             an id that changes when copies are dropped for lack of space
// forgotten           an id that changes with each sign-out
// suspect/ID          SuspectRecord
// outbox              the outbox's counters
// entry/ID            EntryRecord
// producer/ROOM       the producer number for the room's next message
// adopted/ID          marks an entry that was taken over from the chat page of release 0.3
// channel             the name of the BroadcastChannel, in a storage that the user supplies

/** @import { Storage, Table } from "../trilogue.js" */
/** @import { Notice } from "./records.js" */

import { closedError, isStorageFull } from "./errors.js"
import { newId } from "./ids.js"
import { Turns } from "./waiting.js"

const AFTER_ALL_KEYS = "\x7f"

/**
 * Returns a number as 16 digits, which sort like the number.
 * @param {number} number
 */
export const digitsOf = number => String(number).padStart(16, "0")

/** @param {string} kind @param {string} name @param {number} [seq] */
export const keyOf = (kind, name, seq) => `${kind}/${encodeURIComponent(name)}${seq === undefined ? "" : `/${digitsOf(seq)}`}`

export class Transaction {
  #table
  /** @type {Promise<unknown>} */
  #lastWrite = Promise.resolve()
  /** @type {Set<string> | undefined} */
  #changed
  /** @type {Notice[]} */
  #notices = []

  /** @param {Table} table @param {boolean} hasSpace False if no copy of a message may be stored. */
  constructor(table, hasSpace) {
    this.hasSpace = hasSpace
    this.#table = table
  }

  /** @param {string} from @param {string} to @returns {Promise<any[]>} */
  async range(from, to) {
    await this.flush()
    return from > to ? [] : (await this.#table.read(from, to)).map(text => JSON.parse(text))
  }

  /** @param {string} key */
  async get(key) {
    return (await this.range(key, key))[0]
  }

  /** @param {string} kind */
  all(kind) {
    return this.range(`${kind}/`, `${kind}/${AFTER_ALL_KEYS}`)
  }

  /** @param {string} key @param {unknown} record */
  put(key, record) {
    const text = JSON.stringify(record)
    this.#write(() => this.#table.write(key, text))
  }

  /** @param {string} from @param {string} to */
  remove(from, to = from) {
    if (from <= to) this.#write(() => this.#table.remove(from, to))
  }

  /** @param {string} kind */
  removeAll(kind) {
    this.remove(`${kind}/`, `${kind}/${AFTER_ALL_KEYS}`)
  }

  /**
   * Notes that a room has changed, or without a name that a call has.
   * @param {string} [room]
   */
  changed(room) {
    this.#changed ??= new Set()
    if (room !== undefined) this.#changed.add(room)
  }

  /** @param {Notice} notice */
  notify(notice) {
    this.#notices.push(notice)
  }

  /** @returns {Notice[]} */
  notices() {
    return this.#changed ? [...this.#notices, { type: "change", rooms: [...this.#changed] }] : this.#notices
  }

  /** Waits for the writes so far. */
  async flush() {
    await this.#lastWrite
  }

  /**
   * Starts a write after the previous one, because a supplied storage may be asynchronous.
   * @param {() => unknown} write
   */
  #write(write) {
    this.#lastWrite = this.#lastWrite.then(write)
    this.#lastWrite.catch(() => {})  // `flush` reports it.
  }
}

export class Database {
  #storage
  #publish
  #turns = new Turns(1)
  #evictions
  #onForgotten
  #isClosed = false
  /** The value of the key `forgotten` when the client began. @type {string | undefined} */
  #forgotten

  /**
   * @param {Storage} storage @param {(notices: Notice[]) => void} publish
   * @param {((tx: Transaction) => Promise<void>)[]} evictions Each frees more space.
   * @param {() => void} [onForgotten] Without it, writes continue after a sign-out.
   */
  constructor(storage, publish, evictions, onForgotten) {
    this.#evictions = evictions
    this.#onForgotten = onForgotten
    this.#storage = storage
    this.#publish = publish
  }

  /** @template T @param {(tx: Transaction) => Promise<T>} work */
  read(work) {
    return this.write(work, "read")
  }

  /** @template T @param {(tx: Transaction) => T | Promise<T>} work @param {"read" | "write" | "durable"} mode */
  async write(work, mode = "write") {
    if (this.#isClosed) throw closedError()
    const { result, notices } = await this.#turns.run(() => this.#makingRoom(work, mode))
    if (notices.length) this.#publish(notices)
    return result
  }

  /** @template T @param {(tx: Transaction) => T | Promise<T>} work @param {"read" | "write" | "durable"} mode */
  async #makingRoom(work, mode) {
    for (let evictions = 0; ; evictions++) {
      try {
        if (evictions) await this.#transaction(this.#evictions[evictions - 1], "durable", false)
        return await this.#transaction(async tx => {
          if (mode !== "read") await this.#checkSignedIn(tx)
          if (evictions) tx.put("evicted", newId())
          return work(tx)
        }, mode, evictions < this.#evictions.length)
      } catch (error) {
        if (!isStorageFull(error) || mode === "read" || evictions === this.#evictions.length) throw error
      }
    }
  }

  /**
   * A tab that was frozen during a sign-out has missed its notice.
   * @param {Transaction} tx
   */
  async #checkSignedIn(tx) {
    if (!this.#onForgotten) return
    const forgotten = await tx.get("forgotten") ?? ""
    if (forgotten === (this.#forgotten ??= forgotten) || !forgotten) return
    this.#onForgotten()
    throw closedError()
  }

  /**
   * @template T @param {(tx: Transaction) => T | Promise<T>} work @param {"read" | "write" | "durable"} mode
   * @param {boolean} hasSpace
   */
  #transaction(work, mode, hasSpace) {
    return this.#storage.transaction(async table => {
      const tx = new Transaction(table, hasSpace)
      try {
        return { result: await work(tx), notices: tx.notices() }
      } finally {
        await tx.flush()
      }
    }, mode)
  }

  /** Refuses new transactions, and waits for the others. */
  close() {
    this.#isClosed = true
    return this.#turns.run(async () => {})
  }
}
