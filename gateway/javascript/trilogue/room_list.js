// The list of rooms in memory, so that drawing it after a message reads one room from the storage, and not thousands.

/** @import { Room } from "../trilogue.js" */
/** @import { Database } from "./database.js" */

import { allRooms, getRoom, publicRoom } from "./rooms.js"
import { Turns } from "./waiting.js"

const CHANGED_MAX_ROOMS = 100  // Above this, one read of all rooms is faster.

/** @param {Room} room */
const timeOf = room => room.last?.sentAt ?? 0

/** @param {Room} a @param {Room} b */
const newestFirst = (a, b) => timeOf(b) - timeOf(a) || Number(a.name > b.name) - Number(a.name < b.name)

export class RoomList {
  #database
  #turns = new Turns(1)
  /** @type {Map<string, Room>} */
  #rooms = new Map()
  /** The rooms to read again, or undefined for all. @type {Set<string> | undefined} */
  #changed

  /** @param {Database} database */
  constructor(database) {
    this.#database = database
  }

  /** @param {string[]} [names] All rooms by default. */
  invalidate(names) {
    if (!names || names.length + (this.#changed?.size ?? 0) > CHANGED_MAX_ROOMS) this.#changed = undefined
    else for (const name of names) this.#changed?.add(name)
  }

  /** @param {{ after?: Room, limit: number, hidden: boolean }} range */
  async get({ after, limit, hidden }) {
    await this.#turns.run(() => this.#refresh())
    const rooms = [...this.#rooms.values()].filter(room => room.hidden === hidden && (!after || newestFirst(after, room) < 0))
    return rooms.sort(newestFirst).slice(0, limit)
  }

  async #refresh() {
    const names = this.#changed
    this.#changed = new Set()
    try {
      const records = await this.#database.read(tx =>
        names ? Promise.all([...names].map(name => getRoom(tx, name))) : allRooms(tx))
      for (const name of names ?? this.#rooms.keys()) this.#rooms.delete(name)
      for (const record of records) {
        if (record && !record.isActor) this.#rooms.set(record.name, Object.freeze(publicRoom(record)))
      }
    } catch (error) {
      this.invalidate()
      throw error
    }
  }
}
