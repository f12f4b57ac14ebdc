// Makes one click do one thing once. Rules:
//
// 1. The second click of a double click does nothing, and nor does a held key. The first may have put another button there.
// 2. A form sends nothing while its request is in flight.
// 3. A request without a response may have been stored, so the same request keeps its idempotency key.
// 4. A form that was sent, and was not edited since, asks before it is sent again.

import { confirmed } from "./actions.js"
import { newKey, post } from "./network.js"

const STATUSES_OF_FAILED_CALLS = [422, 500]  // After any other refusal, nothing has happened.

/** Makes the whole page ignore a held key, and the second click of a double click. */
export function ignoreRepeatedPresses() {
  function ignore(event) {
    event.preventDefault()
    event.stopPropagation()
  }
  const isSecondClick = event => event.detail > 1 && event.target.closest("button")
  const isHeldEnter = event => event.repeat && event.key === "Enter" && !event.target.matches("textarea")
  addEventListener("click", event => isSecondClick(event) && ignore(event), true)
  addEventListener("keydown", event => isHeldEnter(event) && ignore(event), true)
}

/** The requests of one form. `again` is its question, as for `confirmed`. */
export class FormSender {
  isSending = false
  #unanswered = null
  #isSpent = false

  constructor(again) {
    this.again = again
  }

  get isUnanswered() { return this.#unanswered !== null && !this.isSending }

  edited() {
    this.#isSpent = false
  }

  /** Resolves to whether the form may be sent now. `what` names its request. */
  async allows(what) {
    return !this.isSending && (!this.#isSpent || await confirmed(this.again, what))
  }

  /** Like `post`. */
  async send(path, body, headers) {
    if (this.#unanswered?.path !== path || this.#unanswered.body !== body) this.#unanswered = { path, body, key: newKey() }
    this.isSending = this.#isSpent = true
    try {
      const answer = await post(path, body, { "idempotency-key": this.#unanswered.key, ...headers })
      this.#unanswered = null
      return answer
    } catch (error) {
      if (!error.isTransient) this.#unanswered = null
      if (error.isTransient || !STATUSES_OF_FAILED_CALLS.includes(error.status)) this.#isSpent = false
      throw error
    } finally {
      this.isSending = false
    }
  }
}
