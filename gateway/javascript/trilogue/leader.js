// All that only the leading tab does: it follows the stream, sends the outbox, and does the chores.

/** @import { Problem, State } from "../trilogue.js" */
/** @import { Database } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { Notice } from "./records.js" */

import { CHORES } from "./chores.js"
import { failure } from "./errors.js"
import { Sender } from "./sender.js"
import { Stream } from "./stream.js"
import { Bell } from "./waiting.js"

const CHORES_EVERY_MS = 30_000  // finds the work of a tab that was closed before it could announce it

export class Leader {
  #stop = new AbortController()
  #due = { positions: new Bell(), edits: new Bell(), suspects: new Bell() }
  #stream
  #sender

  /**
   * @param {Gateway} gateway @param {Database} database @param {(state: State, problem?: Problem) => void} setState
   * @param {(error: unknown) => void} report
   */
  constructor(gateway, database, setState, report) {
    const { signal } = this.#stop
    this.#stream = new Stream(gateway, database, setState, report)
    this.#sender = new Sender(gateway, database, signal, () => this.#stream.isReady)
    this.#stream.run(signal)
    this.#sender.run()
    for (const name of /** @type {const} */ (["positions", "edits", "suspects"])) {
      this.#repeat(gateway, this.#due[name], async () => {
        if (!this.#stream.isReady) throw failure("offline", "The stream is not open.")
        return CHORES[name](gateway, database)
      })
    }
  }

  /** @param {Notice} notice */
  notice(notice) {
    if (notice.type === "queued") this.#sender.queued(notice)
    if (notice.type === "due") this.#due[notice.chore]?.ring()
    if (notice.type === "reconnect") this.#stream.restart()
  }

  stop() {
    this.#stop.abort()
  }

  /** @param {Gateway} gateway @param {Bell} due @param {() => Promise<number | void>} work May ask to run again sooner. */
  async #repeat(gateway, due, work) {
    while (!this.#stop.signal.aborted) {
      const rings = due.rings
      let againMs = CHORES_EVERY_MS
      await gateway.persist(this.#stop.signal, async () => againMs = await work() ?? CHORES_EVERY_MS)
      if (rings === due.rings) await due.wait(this.#stop.signal, againMs)
    }
  }
}
