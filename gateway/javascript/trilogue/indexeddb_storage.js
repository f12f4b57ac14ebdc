// A storage in IndexedDB, which all tabs share. If the browser closes or clears the database, it is opened again,
// and the transactions that were aborted are repeated. So a transaction's work must be safe to repeat.

/** @import { Storage, Table } from "../trilogue.js" */

const STORE = "records"
const TRANSACTION_MAX_ATTEMPTS = 3

/** @template T @param {IDBRequest<T>} request @returns {Promise<T>} */
export const resultOf = request => new Promise((resolve, reject) => {
  request.addEventListener("success", () => resolve(request.result))
  request.addEventListener("error", () => reject(request.error))
})

/**
 * Chromium never ends a transaction that begins just as it closes the database, so the closing counts as an abort too.
 * @param {IDBTransaction} transaction
 */
export function commitOf(transaction) {
  const ended = new AbortController()
  return new Promise((resolve, reject) => {
    const abort = () => reject(transaction.error ?? new DOMException("IndexedDB has aborted a transaction.", "AbortError"))
    transaction.addEventListener("complete", resolve)
    transaction.addEventListener("abort", abort)
    transaction.db.addEventListener("close", abort, { signal: ended.signal })
  }).finally(() => ended.abort())
}

/** @implements {Storage} */
export class IndexedDbStorage {
  /** @type {IDBDatabase | undefined} */
  #database

  /** @param {string} name */
  constructor(name) {
    this.name = name
  }

  /** @template T @param {(table: Table) => Promise<T>} work @param {"read" | "write" | "durable"} mode */
  async transaction(work, mode) {
    for (let attempts = 1; ; attempts++) {
      try {
        return await this.#attempt(work, mode)
      } catch (error) {
        if (!(error instanceof DOMException)) throw error
        this.close()  // The browser may have lost the connection.
        if (attempts === TRANSACTION_MAX_ATTEMPTS) throw error
      }
    }
  }

  close() {
    this.#database?.close()
    this.#database = undefined
  }

  /** @template T @param {(table: Table) => Promise<T>} work @param {"read" | "write" | "durable"} mode */
  async #attempt(work, mode) {
    const transaction = await this.#begin(mode)
    const store = transaction.objectStore(STORE)
    const working = work({
      read: (from, to) => resultOf(store.getAll(IDBKeyRange.bound(from, to))),
      write: (key, value) => store.put(value, key),
      remove: (from, to) => store.delete(IDBKeyRange.bound(from, to)),
    })
    try {
      const [result] = await Promise.all([working, commitOf(transaction)])
      return result
    } catch (error) {
      try {
        transaction.abort()
      } catch {
        // The browser has aborted it already.
      }
      throw error
    }
  }

  /** @param {"read" | "write" | "durable"} mode */
  async #begin(mode) {
    const durability = mode === "durable" ? "strict" : "relaxed"
    /** @param {IDBDatabase} database */
    const begin = database => database.transaction(STORE, mode === "read" ? "readonly" : "readwrite", { durability })
    try {
      if (this.#database) return begin(this.#database)
    } catch {
      this.close()
    }
    const request = indexedDB.open(this.name, 1)
    request.addEventListener("upgradeneeded", () => request.result.createObjectStore(STORE))
    const database = await resultOf(request)
    database.addEventListener("versionchange", () => database.close())
    this.#database = database
    return begin(database)
  }
}
