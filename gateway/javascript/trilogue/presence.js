// Watches who is connected in some rooms, over one event stream. If a proxy buffers that, it asks every few seconds instead.
// So does every tab but the leader, because all tabs share six connections to the gateway, and sends need one.

/** @import { Gateway } from "./gateway.js" */

import { SilenceError } from "./errors.js"
import { eventsOf } from "./sse.js"
import { Bell, controllerWith } from "./waiting.js"

const ROOMS_MAX = 100
const POLL_MS = 5000
const RECONNECT_MS = 1000
const KEEP_ALIVE_MAX_MS = 20_000

export class Presence {
  #gateway
  #closed
  #changed
  /** The connected members of each watched room. @type {Map<string, Set<string>>} */
  #rooms = new Map()
  #watch = new AbortController()
  #isBuffered = false
  #isLeader = false

  /** @param {Gateway} gateway @param {AbortSignal} closed @param {(room: string) => void} changed */
  constructor(gateway, closed, changed) {
    this.#gateway = gateway
    this.#closed = closed
    this.#changed = changed
  }

  /** @param {string} room */
  of(room) {
    return [...this.#rooms.get(room) ?? []].filter(name => name !== this.#gateway.tokens.member).sort()
  }

  /** @param {string} room @param {boolean} isWatched */
  watch(room, isWatched) {
    if (isWatched === this.#rooms.has(room)) return
    if (isWatched && this.#rooms.size >= ROOMS_MAX) throw new TypeError(`presence can watch ${ROOMS_MAX} rooms at a time`)
    this.#clear(room)
    if (isWatched) this.#rooms.set(room, new Set())
    else this.#rooms.delete(room)
    this.#restart()
  }

  /** @param {boolean} isLeader */
  setLeader(isLeader) {
    if (isLeader === this.#isLeader) return
    this.#isLeader = isLeader
    this.#restart()
  }

  get #polls() {
    return this.#isBuffered || !this.#isLeader
  }

  #restart() {
    this.#watch.abort()
    const { signal } = this.#watch = controllerWith(this.#closed)
    // Several calls in a row make one request.
    if (this.#rooms.size) Promise.resolve().then(() => this.#gateway.persist(signal, () => this.#follow(signal)))
  }

  /** @param {AbortSignal} signal */
  async #follow(signal) {
    const query = [...this.#rooms.keys()].map(room => `session=${encodeURIComponent(room)}`).join("&")
    while (!signal.aborted) {
      let hasHeard = false
      try {
        const path = `v1/presence?${query}&joined=true${this.#polls ? "" : "&live=sse"}`
        for await (const events of eventsOf(this.#gateway.follow(path, { signal, pauseMs: KEEP_ALIVE_MAX_MS }))) {
          hasHeard = true
          if (!signal.aborted) events.forEach(({ data }) => this.#apply(data))
        }
      } catch (error) {
        if (signal.aborted) return
        for (const room of this.#rooms.keys()) this.#clear(room)
        this.#isBuffered ||= error instanceof SilenceError && !hasHeard && await this.#gateway.isReachable(signal)
        throw error
      }
      await new Bell().wait(signal, this.#polls ? POLL_MS : RECONNECT_MS)
    }
  }

  /** @param {{ session: string, connected?: string[], came?: string[], gone?: string[] }} event */
  #apply({ session, connected, came = [], gone = [] }) {
    const names = this.#rooms.get(session)
    if (!names) return
    const before = this.of(session).join("\n")
    if (connected) names.clear()
    for (const name of connected ?? came) names.add(name)
    for (const name of gone) names.delete(name)
    if (this.of(session).join("\n") !== before) this.#changed(session)
  }

  /** @param {string} session */
  #clear(session) {
    this.#apply({ session, connected: [] })
  }
}
