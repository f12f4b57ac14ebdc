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
// suspect/ID          SuspectRecord
// outbox              the outbox's counters
// entry/ID            EntryRecord
// producer/ROOM       the producer number for the room's next message
// adopted/ID          marks an entry that was taken over from the chat page of release 0.3
// channel             the name of the BroadcastChannel, in a storage that the user supplies

/** @import { Storage, Table } from "../trilogue.js" */
/** @import { Notice } from "./records.js" */

import { closedError } from "./errors.js"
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

  /** @param {Table} table */
  constructor(table) {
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
  #isClosed = false

  /** @param {Storage} storage @param {(notices: Notice[]) => void} publish */
  constructor(storage, publish) {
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
    const { result, notices } = await this.#turns.run(() => this.#storage.transaction(async table => {
      const tx = new Transaction(table)
      try {
        return { result: await work(tx), notices: tx.notices() }
      } finally {
        await tx.flush()
      }
    }, mode))
    if (notices.length) this.#publish(notices)
    return result
  }

  /** Refuses new transactions, and waits for the others. */
  close() {
    this.#isClosed = true
    return this.#turns.run(async () => {})
  }
}
