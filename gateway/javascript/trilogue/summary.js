// A summary of the stored rooms, from which the gateway tells which rows this device needs. `sync/summary.py` has the rules.
//
// It is computed from the records themselves, so it is also right after a tab of an earlier release has written them.

/** @import { Transaction } from "./database.js" */
/** @import { RoomRecord, WireOutdated } from "./records.js" */

import { allRooms } from "./rooms.js"
import { hashOf } from "./sha256.js"

export const SUMMARY_HEADER = "trilogue-rooms"
export const NO_SUMMARY = "none"
const BUCKETS_MAX = 512
const BUCKETS_PER_ROOM = 4
const TAG_BYTES = 8

/** @param {RoomRecord} room */
function textOf(room) {
  const numbers = [room.firstSeq, room.streamSeq, room.latestRevision, room.life, room.gatewayPosition, room.unread]
  const flags = [room.unreadCapped, room.closed, room.deleted, room.isActor, room.write]
  if (room.muted || room.hidden) flags.push(room.muted, room.hidden)
  return [...numbers, ...flags.map(flag => flag ? 1 : 0), room.name].join(" ")
}

/**
 * Returns the system, and the text of each room. A room with an unconfirmed join or position needs its row in any case.
 * @param {Transaction} tx @returns {Promise<{ system?: string, texts: Map<string, string> }>}
 */
export async function storedRows(tx) {
  const rooms = (await allRooms(tx)).filter(room => !room.joining && room.position === room.gatewayPosition)
  return { system: await tx.get("system"), texts: new Map(rooms.map(room => [room.name, textOf(room)])) }
}

export class Summary {
  /** The value of the request's header. */
  header = NO_SUMMARY
  #texts
  /** @type {{ name: string, hash: number }[][]} */
  #buckets

  /** @param {Awaited<ReturnType<typeof storedRows>>} stored */
  constructor({ system, texts }) {
    this.system = system
    this.#texts = texts
    this.#buckets = Array.from({ length: Math.min(BUCKETS_MAX, BUCKETS_PER_ROOM * texts.size) }, () => [])
    const data = new DataView(new ArrayBuffer(TAG_BYTES * this.#buckets.length))
    for (const [name, text] of texts) {
      const bucket = Math.floor(hashOf(name) * this.#buckets.length / 2 ** 32)
      const hash = hashOf(text)
      this.#buckets[bucket].push({ name, hash })
      const at = TAG_BYTES * bucket
      data.setInt32(at, data.getInt32(at) ^ hash)
      data.setInt32(at + 4, data.getInt32(at + 4) ^ hashOf(String(hash)))
    }
    if (system && texts.size) this.header = `${system}.${btoa(String.fromCharCode(...new Uint8Array(data.buffer)))}`
  }

  names() {
    return this.#texts.keys()
  }

  /**
   * Resolves to whether its rooms are still stored as they were. Another tab's stream may have written since.
   * @param {Transaction} tx
   */
  async isStored(tx) {
    const stored = new Set(this.#texts.size ? (await allRooms(tx)).filter(room => !room.joining).map(textOf) : [])
    return [...this.#texts.values()].every(text => stored.has(text))
  }

  /**
   * Returns the names of the rooms that an `outdated` event means.
   * @param {WireOutdated[]} entries
   */
  outdated(entries) {
    return entries.flatMap(({ bucket, hash }) =>
      (this.#buckets[bucket] ?? []).filter(room => room.hash === (hash ?? room.hash)).map(room => room.name))
  }
}
