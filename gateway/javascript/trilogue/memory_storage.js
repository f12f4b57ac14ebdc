// A storage that lasts as long as its client.

/** @import { Storage, Table } from "../trilogue.js" */

/** @implements {Storage} */
export class MemoryStorage {
  /** @type {string[]} */
  #sortedKeys = []
  /** @type {Map<string, string>} */
  #values = new Map()

  /** @template T @param {(table: Table) => Promise<T>} work */
  async transaction(work) {
    /** @type {Map<string, string | undefined>} */
    const before = new Map()
    /** @param {string} key @param {string} [value] */
    const change = (key, value) => {
      if (!before.has(key)) before.set(key, this.#values.get(key))
      this.#set(key, value)
    }
    try {
      return await work({
        read: (from, to) => this.#keys(from, to).map(key => /** @type {string} */ (this.#values.get(key))),
        write: change,
        remove: (from, to) => this.#keys(from, to).reverse().forEach(key => change(key)),
      })
    } catch (error) {
      for (const [key, value] of before) this.#set(key, value)
      throw error
    }
  }

  /** @param {string} from @param {string} to */
  #keys(from, to) {
    return this.#sortedKeys.slice(this.#countBelow(from), this.#countBelow(`${to}\0`))
  }

  /** @param {string} key @param {string | undefined} value */
  #set(key, value) {
    if (value === undefined) {
      if (this.#values.delete(key)) this.#sortedKeys.splice(this.#countBelow(key), 1)
      return
    }
    if (!this.#values.has(key)) this.#sortedKeys.splice(this.#countBelow(key), 0, key)
    this.#values.set(key, value)
  }

  /** @param {string} key */
  #countBelow(key) {
    let low = 0
    let high = this.#sortedKeys.length
    while (low < high) {
      const middle = (low + high) >>> 1
      if (this.#sortedKeys[middle] < key) low = middle + 1
      else high = middle
    }
    return low
  }
}
