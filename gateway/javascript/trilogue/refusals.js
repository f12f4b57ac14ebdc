// The refusals of this client's own messages that its user has not seen. `synced` and `close` report them, once.

/** @import { Entry } from "../trilogue.js" */

import { TrilogueError } from "./errors.js"

export class Refusals {
  /** The ids of this client's messages in the outbox, each with its entry once it is refused. @type {Map<string, Entry | null>} */
  #own = new Map()

  /** @param {string} id @param {Promise<void>} saving */
  async track(id, saving) {
    this.#own.set(id, null)
    try {
      await saving
    } catch (error) {
      this.forget(id)
      throw error
    }
  }

  /** @param {Entry} entry */
  note(entry) {
    if (this.#own.has(entry.id)) this.#own.set(entry.id, entry)
  }

  /** @param {string} id */
  forget(id) {
    this.#own.delete(id)
  }

  /** Throws the first refusal, and forgets all. */
  raise() {
    const refused = [...this.#own.values()].flatMap(entry => entry ?? [])
    for (const { id } of refused) this.forget(id)
    const [first] = refused
    if (!first?.problem) return
    const message = `The gateway has refused ${refused.length} of the messages, first one for ${first.room}: ${first.problem.message}`
    throw new TrilogueError({ ...first.problem, message })
  }
}
