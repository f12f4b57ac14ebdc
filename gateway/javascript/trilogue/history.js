// Reads ranges of messages, and fetches those that the database lacks.

/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { MessageRecord, RoomRecord, WireMessage } from "./records.js" */

import { digitsOf } from "./database.js"
import { failure, isRefusal } from "./errors.js"
import { pathOf } from "./gateway.js"
import { keepMessage, storedMessages, trim } from "./messages.js"
import { ForeignError, ResponseError } from "./responses.js"
import { changeRoom, getRoom } from "./rooms.js"

/** @typedef {{ before: number, limit: number }} Range The newest `limit` seqs below `before`. */
/** @typedef {{ version: string, messages: WireMessage[] }} Unstored A range for which the storage had no space. */

const UNSTORED_MAX_ROOMS = 8

/**
 * Returns the last seq that is gone, according to a refusal: 0 if the session has never existed.
 * @param {ResponseError} error
 */
const lastGoneSeq = error => Number(error.headers.get("stream-first-offset"))

/**
 * Fetches some messages from seq `from` on, or learns that they were trimmed or deleted.
 * @param {Gateway} gateway @param {string} room @param {number} from @param {number} to
 * @returns {Promise<{ messages: WireMessage[], firstSeq: number }>}
 */
async function fetchPage(gateway, room, from, to) {
  const query = `view=messages&offset=${digitsOf(from - 1)}&limit=${to - from + 1}`
  try {
    const { json } = await gateway.ask("GET", `${pathOf("stream", room)}?${query}`)
    if (!Array.isArray(json)) throw new ForeignError(200)
    if (!json.length) throw failure("unavailable", `The gateway does not have message ${from} of ${room} yet.`)
    return { messages: json, firstSeq: json[0].seq > from ? json[0].seq : 1 }
  } catch (error) {
    if (!(error instanceof ResponseError)) throw error
    const isGone = error.type === "trimmed" || (error.type === "not-found" && lastGoneSeq(error) >= from)
    if (!isGone) throw error
    return { messages: [], firstSeq: Math.max(from, lastGoneSeq(error)) + 1 }
  }
}

/**
 * Reads a range from the gateway alone. A missing session counts as empty, and a deleted one begins after its last seq.
 * @param {Gateway} gateway @param {string} room @param {Range} range
 */
export async function fetchRange(gateway, room, { before, limit }) {
  const { lastSeq, deletedUpto } = await fetchExtent(gateway, room)
  const to = Math.min(lastSeq, before - 1)
  /** @type {WireMessage[]} */
  const messages = []
  let firstSeq = deletedUpto + 1
  for (let from = Math.max(firstSeq, to - limit + 1); from <= to;) {
    const page = await fetchPage(gateway, room, from, to)
    messages.push(...page.messages.filter(message => message.seq <= to))
    firstSeq = Math.max(firstSeq, page.firstSeq)
    from = Math.max(firstSeq, (page.messages.at(-1)?.seq ?? 0) + 1)
  }
  return { messages, firstSeq }
}

/**
 * Not a HEAD, because its refusal would have no reason.
 * @param {Gateway} gateway @param {string} room
 */
async function fetchExtent(gateway, room) {
  try {
    const { headers } = await gateway.ask("GET", `${pathOf("stream", room)}?view=messages&offset=now`)
    if (!headers.has("stream-next-offset")) throw new ForeignError(200)
    return { lastSeq: Number(headers.get("stream-next-offset")), deletedUpto: 0 }
  } catch (error) {
    if (!(error instanceof ResponseError) || error.type !== "not-found") throw error
    return { lastSeq: lastGoneSeq(error), deletedUpto: lastGoneSeq(error) }
  }
}

/**
 * Returns the room's last seq when the member got it, which was after the gateway's time `absentAt`.
 * @param {Gateway} gateway @param {string} room @param {number} absentAt
 * @param {number} [joinedAt] This device's first join, in its own time. The gateway may know only a later one.
 */
export async function fetchSeqAtJoining(gateway, room, absentAt, joinedAt) {
  /** @param {number} time */
  async function seqAt(time, more = "") {
    const query = `view=messages&since=${new Date(time).toISOString()}${more}&limit=1`
    try {
      const { json, headers } = await gateway.ask("GET", `${pathOf("stream", room)}?${query}`)
      return json.length ? json[0].seq - 1 : Number(headers.get("stream-next-offset"))
    } catch (error) {
      if (!(error instanceof ResponseError) || error.type !== "trimmed") throw error
      return lastGoneSeq(error)
    }
  }
  const seq = await seqAt(absentAt, "&joined=true")
  return seq && joinedAt ? Math.min(seq, await seqAt(gateway.clock.timeOf(joinedAt))) : seq
}

/** @param {RoomRecord} room */
const versionOf = room => `${room.epoch} ${room.latestRevision}`

/**
 * Returns what the database has of a range, and the first and last seq that it lacks.
 * @param {Transaction} tx @param {string} name @param {Range} range @param {Unstored} [unstored]
 */
async function look(tx, name, { before, limit }, unstored) {
  const room = await getRoom(tx, name)
  if (!room) return { room, messages: [], gap: undefined }
  let to = Math.min(room.lastSeq, before - 1)
  let from = Math.max(room.firstSeq, to - limit + 1)
  let messages = await storedMessages(tx, name, from, to)
  if (unstored?.version === versionOf(room)) {
    const all = [...messages, ...unstored.messages.filter(({ seq }) => from <= seq && seq <= to)]
    messages = [...new Map(all.map(one => [one.seq, one])).values()].sort((a, b) => a.seq - b.seq)
  }
  // The stream will still replace a provisional message, unless it has skipped that seq.
  const here = new Set(messages.filter(one => !one.isProvisional || one.seq > room.streamSeq).map(one => one.seq))
  while (here.has(from)) from++
  while (here.has(to)) to--
  return { room, messages, gap: from <= to && !room.joining ? { from, to, evicted: await tx.get("evicted") } : undefined }
}

export class History {
  #gateway
  #database
  #closed
  /** The latest range that is wanted in the background, for each room. @type {Map<string, Range>} */
  #wanted = new Map()
  /** @type {Map<string, Unstored>} */
  unstored = new Map()

  /** @param {Gateway} gateway @param {Database} database @param {AbortSignal} closed */
  constructor(gateway, database, closed) {
    this.#gateway = gateway
    this.#database = database
    this.#closed = closed
  }

  /**
   * Returns the whole range.
   * @param {string} name @param {Range} range @returns {Promise<MessageRecord[]>}
   */
  async complete(name, range) {
    for (;;) {
      const { room, messages, gap } = await this.#database.read(tx => look(tx, name, range, this.unstored.get(name)))
      if (!room || room.joining) return (await fetchRange(this.#gateway, name, range)).messages
      if (!gap) return messages
      if (!await this.#fill(room, gap)) return this.#fetchUnstored(room, range)
    }
  }

  /**
   * Returns the stored part of the range, and fetches the rest in the background.
   * @param {string} name @param {Range} range
   */
  async stored(name, range) {
    const { messages, gap } = await this.#database.read(tx => look(tx, name, range, this.unstored.get(name)))
    if (!gap) return messages
    const isFetching = this.#wanted.has(name)
    this.#wanted.set(name, range)
    if (!isFetching) this.#gateway.persist(this.#closed, () => this.#fillWanted(name))
    return messages
  }

  /** @param {string} name */
  async #fillWanted(name) {
    for (let range; (range = this.#wanted.get(name));) {
      await this.complete(name, range).catch(error => {
        if (!isRefusal(error)) throw error  // After a refusal, the stream will remove or reset the room.
      })
      if (this.#wanted.get(name) === range) this.#wanted.delete(name)
    }
  }

  /**
   * Resolves to false after an eviction, which may have dropped other parts of the range, or the erasure of one of these.
   * @param {RoomRecord} room @param {{ from: number, to: number, evicted?: string }} gap
   */
  async #fill({ name, epoch }, { from, to, evicted }) {
    const { messages, firstSeq } = await fetchPage(this.#gateway, name, from, to)
    return this.#database.write(async tx => {
      if (await tx.get("evicted") !== evicted) return false
      await changeRoom(tx, name, async room => {
        if (room.epoch !== epoch) return
        trim(tx, room, firstSeq)
        for (const message of messages) await keepMessage(tx, room, message, this.#gateway.tokens.member)
      })
      return true
    })
  }

  /** @param {RoomRecord} room @param {Range} range */
  async #fetchUnstored(room, { before, limit }) {
    const { messages } = await fetchRange(this.#gateway, room.name, { before: Math.min(before, room.lastSeq + 1), limit })
    this.unstored.set(room.name, { version: versionOf(room), messages })
    const [oldest] = this.unstored.keys()
    if (this.unstored.size > UNSTORED_MAX_ROOMS) this.unstored.delete(oldest)
    await this.#database.read(async tx => tx.changed(room.name))
    return messages
  }
}
