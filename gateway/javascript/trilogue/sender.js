// Works through the outbox: each queue in order and one entry at a time, and several queues at once.

/** @import { Database } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */

import { allEntries, countersOf, getEntry, queueOf } from "./outbox.js"
import { sendCall } from "./send_call.js"
import { sendMessage } from "./send_message.js"
import { Bell, Turns } from "./waiting.js"

// A browser has six connections to a host, which also serve the stream and the reads.
const REQUESTS_MAX = globalThis.document ? 3 : 16
const RESULT_WAITS_MAX = globalThis.document ? 1 : 16
const SCAN_EVERY_MS = 5000  // finds the entry of a tab that was closed before it could announce it

export class Sender {
  #gateway
  #database
  #signal
  #isOnline
  /** The ids in each queue that is being sent. @type {Map<string, Set<string>>} */
  #queues = new Map()
  /** The calls whose results are awaited. @type {Set<string>} */
  #awaited = new Set()
  /** All entries up to this `order` have been queued. */
  #order = -1
  #scanNow = new Bell()
  #requests = new Turns(REQUESTS_MAX)
  #resultWaits = new Turns(RESULT_WAITS_MAX)

  /** @param {Gateway} gateway @param {Database} database @param {AbortSignal} signal @param {() => boolean} isOnline */
  constructor(gateway, database, signal, isOnline) {
    this.#gateway = gateway
    this.#database = database
    this.#signal = signal
    this.#isOnline = isOnline
  }

  async run() {
    while (!this.#signal.aborted) {
      const rings = this.#scanNow.rings
      await this.#gateway.persist(this.#signal, () => this.#scan())
      if (rings === this.#scanNow.rings) await this.#scanNow.wait(this.#signal, SCAN_EVERY_MS)
    }
  }

  /** @param {{ id: string, queue: string, order: number }} notice */
  queued({ id, queue, order }) {
    if (order === this.#order + 1) {
      this.#order = order
      this.#add(queue, id)
    } else {
      this.#order = -1
      this.#scanNow.ring()
    }
  }

  async #scan() {
    const { order, entries } = await this.#database.read(async tx => {
      const counters = await countersOf(tx)
      return { order: counters.order, entries: counters.order === this.#order ? [] : await allEntries(tx) }
    })
    for (const entry of entries.filter(({ problem }) => !problem)) {
      if (entry.attempt?.seq) this.#awaitResult(entry.id)
      else this.#add(queueOf(entry), entry.id)
    }
    this.#order = order
  }

  /** @param {string} queue @param {string} id */
  async #add(queue, id) {
    const running = this.#queues.get(queue)
    if (running) {
      running.add(id)
      return
    }
    const ids = new Set([id])
    this.#queues.set(queue, ids)
    for (const next of ids) {
      ids.delete(next)  // If it is refused and retried during this attempt, it is added again.
      await this.#gateway.persist(this.#signal, () => this.#requests.run(() => this.#send(next)))
    }
    this.#queues.delete(queue)
  }

  /** @param {string} id */
  async #send(id) {
    if (this.#signal.aborted) return
    const entry = await this.#database.read(tx => getEntry(tx, id))
    if (!entry?.call) await sendMessage(this.#gateway, this.#database, id, this.#signal)
    else if (await this.#sendCall(id)) this.#awaitResult(id)
  }

  /** @param {string} id */
  async #awaitResult(id) {
    if (this.#awaited.has(id)) return
    this.#awaited.add(id)
    await this.#gateway.persist(this.#signal, async () => {
      for (let isRunning = true; isRunning;) isRunning = await this.#resultWaits.run(() => this.#sendCall(id))
    })
    this.#awaited.delete(id)
  }

  /** @param {string} id */
  async #sendCall(id) {
    return !this.#signal.aborted && sendCall(this.#gateway, this.#database, id, this.#signal, this.#isOnline())
  }
}
