// A storage in IndexedDB, which all tabs share. If the browser closes or clears the database, it is opened again,
// and the transactions that were aborted are repeated. So a transaction's work must be safe to repeat.
//
// A tab may stop at any moment, as for a dialog, and would keep IndexedDB's lock meanwhile. So transactions are optimistic:
// each read commits by itself, and the writes commit together, without waiting for a response. They add the next *version* as a
// numeric key, which fails if another tab was faster. A transaction holds the lock only after several such conflicts.
// In Firefox, the writes do wait for their responses (see `canCommitEarly`).

/** @import { Storage, Table } from "../trilogue.js" */

import { isStorageFull } from "./errors.js"

/** @typedef {"read" | "write" | "durable"} Mode */

const STORE = "records"
const VERSION_KEY = 0
const PROBE_KEY = -1
const CONFLICTS_MAX = 4
// The keys of this many versions stay, which is more than can be added while a read is fresh.
const KEPT_VERSIONS = 1024
const FRESH_MAX_MS = 500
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

/** @param {IDBRequest} [added] */
const foundKey = added => added?.readyState === "done" && added.error?.name === "ConstraintError"

const conflict = () => new DOMException("Another tab has written first.", "ConstraintError")

/**
 * The table of one attempt. It keeps its writes until the end.
 * @implements {Table}
 */
class Draft {
  /** @type {Map<string, string>} */
  written = new Map()
  /** They precede all that is `written`. @type {[string, string][]} */
  removed = []
  /** @type {number | undefined} */
  version
  readAt = -Infinity
  #request

  /** @param {<T>(ask: (store: IDBObjectStore) => Promise<T>) => Promise<T>} request */
  constructor(request) {
    this.#request = request
  }

  /** @param {string} from @param {string} to */
  async read(from, to) {
    const own = from === to ? this.written.get(from) : undefined
    if (own !== undefined) return [own]
    const range = IDBKeyRange.bound(from, to)
    this.readAt = Date.now()
    const [version, values, keys] = await this.#request(store => Promise.all([
      resultOf(store.get(VERSION_KEY)), resultOf(store.getAll(range)), from === to ? [from] : resultOf(store.getAllKeys(range)),
    ]))
    if (Number(version ?? 0) !== (this.version ??= Number(version ?? 0))) throw conflict()
    const removed = this.removed.filter(([first, last]) => first <= to && from <= last)
    const found = new Map(values.map((value, k) => [String(keys[k]), value]))
    for (const key of found.keys()) if (removed.some(([first, last]) => first <= key && key <= last)) found.delete(key)
    if (from !== to) for (const [key, value] of this.written) if (from <= key && key <= to) found.set(key, value)
    return [...found.keys()].sort().map(key => found.get(key))
  }

  /** @param {string} key @param {string} value */
  write(key, value) {
    this.written.set(key, value)
  }

  /** @param {string} from @param {string} to */
  remove(from, to) {
    for (const key of from === to ? [from] : this.written.keys()) if (from <= key && key <= to) this.written.delete(key)
    this.removed.push([from, to])
  }

  get isFresh() {
    return Math.abs(Date.now() - this.readAt) < FRESH_MAX_MS
  }

  /**
   * Returns the request that fails after a conflict.
   * @param {IDBObjectStore} store @param {boolean} hasVersion
   */
  apply(store, hasVersion) {
    const next = (this.version ?? 0) + 1
    const added = hasVersion ? store.add("0", next) : undefined
    if (hasVersion) {
      store.put(String(next), VERSION_KEY)
      if (next > KEPT_VERSIONS) store.delete(next - KEPT_VERSIONS)
    }
    for (const [from, to] of this.removed) store.delete(IDBKeyRange.bound(from, to))
    for (const [key, value] of this.written) store.put(value, key)
    return added
  }
}

/** @implements {Storage} */
export class IndexedDbStorage {
  /** @type {IDBDatabase | undefined} */
  #database
  #commitsEarly = false

  /** @param {string} name */
  constructor(name) {
    this.name = name
  }

  /** @template T @param {(table: Table) => Promise<T>} work @param {Mode} mode */
  async transaction(work, mode) {
    for (let failures = 0, conflicts = 0, isFull = false; ;) {
      try {
        const database = this.#database ?? await this.#open()
        if (isFull || conflicts >= CONFLICTS_MAX) return await this.#locking(database, work, mode, isFull)
        return await this.#optimistic(database, work, mode)
      } catch (error) {
        if (!(error instanceof DOMException) || (isFull && isStorageFull(error))) throw error
        if (error.name === "ConstraintError" && conflicts++ < CONFLICTS_MAX) continue
        isFull = isStorageFull(error)
        this.close()  // The browser may have lost the connection.
        if (failures++ === TRANSACTION_MAX_ATTEMPTS) throw error
      }
    }
  }

  close() {
    this.#database?.close()
    this.#database = undefined
  }

  /** @template T @param {IDBDatabase} database @param {(table: Table) => Promise<T>} work @param {Mode} mode */
  async #optimistic(database, work, mode) {
    const draft = new Draft(async ask => {
      const store = begin(database, "read")
      const answer = Promise.race([ask(store), commitOf(store.transaction).then(() => new Promise(() => {}))])
      store.transaction.commit?.()
      return answer
    })
    const result = await work(draft)
    if (!draft.written.size && !draft.removed.length) return result
    if (!draft.isFresh) await draft.read("", "")
    if (!draft.isFresh) throw conflict()
    const store = begin(database, mode)
    const added = draft.apply(store, true)
    if (this.#commitsEarly) store.transaction.commit()
    await commitOf(store.transaction).catch(error => {
      throw foundKey(added) ? conflict() : error
    })
    return result
  }

  /**
   * Runs the work in one transaction of IndexedDB. If the storage `isFull`, mere removals get no version, which would need space.
   * @template T @param {IDBDatabase} database @param {(table: Table) => Promise<T>} work @param {Mode} mode
   * @param {boolean} isFull
   */
  async #locking(database, work, mode, isFull) {
    const store = begin(database, mode)
    const draft = new Draft(ask => ask(store))
    const working = work(draft).then(async result => {
      if (draft.version === undefined) await draft.read("", "")
      if (draft.written.size || draft.removed.length) draft.apply(store, !isFull || draft.written.size > 0)
      if (this.#commitsEarly) store.transaction.commit()
      return result
    })
    const [result] = await Promise.all([working, commitOf(store.transaction)])
    return result
  }

  async #open() {
    const request = indexedDB.open(this.name, 1)
    request.addEventListener("upgradeneeded", () => request.result.createObjectStore(STORE))
    const database = await resultOf(request)
    database.addEventListener("versionchange", () => database.close())
    this.#commitsEarly = await canCommitEarly(database)
    return this.#database = database
  }
}

/** @param {IDBDatabase} database @param {Mode} mode */
function begin(database, mode) {
  const durability = mode === "durable" ? "strict" : "relaxed"
  return database.transaction(STORE, mode === "read" ? "readonly" : "readwrite", { durability }).objectStore(STORE)
}

/**
 * Whether a write that fails after `commit()` aborts its transaction. Firefox commits the other writes, and reports success.
 * @param {IDBDatabase} database
 */
async function canCommitEarly(database) {
  const store = begin(database, "write")
  if (!store.transaction.commit) return false
  store.put("0", PROBE_KEY)
  const added = store.add("0", PROBE_KEY)
  store.delete(PROBE_KEY)
  store.transaction.commit()
  return commitOf(store.transaction).then(() => false, error => foundKey(added) && !isStorageFull(error))
}
