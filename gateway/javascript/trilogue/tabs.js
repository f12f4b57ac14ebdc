// Elects one leader among the clients that share a storage, and passes notices between them.
//
// Followers keep asking for the leader, and one takes over if there is no answer. A Web Lock would not do: pages without HTTPS
// have none, and a frozen tab keeps its lock. Two leaders for a moment are harmless (see stream.js and outbox.js).

/** @import { State } from "../trilogue.js" */
/** @import { Notice } from "./records.js" */

import { digitsOf } from "./database.js"
import { newId } from "./ids.js"

const ASK_EVERY_MS = 2000
const ANSWER_MAX_MS = 3000
const FIRST_ANSWER_MAX_MS = 200
const THROTTLED_AFTER_MS = 5000

/**
 * @typedef {{ kind: "ask", isVisible: boolean } | { kind: "lead", term: number, id: string, state: State }
 *   | { kind: "resign" } | { kind: "notices", notices: Notice[] }} TabMessage
 * @typedef {{ lead(): void, follow(): void, state(): State, setState(state: State): void,
 *   notices(notices: Notice[]): void }} Tab
 */

export class Tabs {
  #id = digitsOf(Date.now()) + newId()
  #term = 0
  #isLeader = false
  #tickedAt = Date.now()
  #tab
  /** @type {BroadcastChannel | undefined} */
  #channel
  /** @type {ReturnType<typeof setInterval> | undefined} */
  #ticker
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #takeover

  /** @param {Tab} tab */
  constructor(tab) {
    this.#tab = tab
  }

  /** @param {string | undefined} channelName Undefined if no other client can share the storage. @param {AbortSignal} closed */
  start(channelName, closed) {
    if (channelName === undefined || !globalThis.BroadcastChannel) {
      this.#lead()
      return
    }
    this.#channel = new BroadcastChannel(channelName)
    this.#channel.addEventListener("message", event => this.#receive(event.data))
    this.#ticker = setInterval(() => this.#tick(), ASK_EVERY_MS)
    globalThis.addEventListener?.("pagehide", () => this.#resign(), { signal: closed })
    globalThis.document?.addEventListener("freeze", () => this.#resign(), { signal: closed })
    this.#ask(FIRST_ANSWER_MAX_MS)
  }

  /** @param {Notice[]} notices */
  publish(notices) {
    this.#post({ kind: "notices", notices })
  }

  /** Tells the followers who leads, and its state. */
  announce() {
    if (this.#isLeader) this.#post({ kind: "lead", term: this.#term, id: this.#id, state: this.#tab.state() })
  }

  close() {
    this.#resign()
    clearInterval(this.#ticker)
    this.#channel?.close()
    this.#channel = undefined
  }

  /** @param {TabMessage} message */
  #receive(message) {
    if (message.kind === "notices") this.#tab.notices(message.notices)
    if (message.kind === "resign" && !this.#isLeader) {
      this.#follow()
      this.#ask(FIRST_ANSWER_MAX_MS * (1 + Math.random()))
    }
    // Browsers slow a hidden tab's timers down to one a minute. Such a leader would retry late, so it yields to a visible tab.
    if (message.kind === "ask" && !(message.isVisible && Date.now() - this.#tickedAt > THROTTLED_AFTER_MS)) this.announce()
    if (message.kind !== "lead") return
    if (this.#isLeader && (this.#term > message.term || (this.#term === message.term && this.#id < message.id))) {
      this.announce()
      return
    }
    this.#term = Math.max(this.#term, message.term)
    this.#follow()
    this.#tab.setState(message.state)
  }

  #tick() {
    this.#tickedAt = Date.now()
    if (!this.#isLeader) this.#ask(ANSWER_MAX_MS)
  }

  /** @param {number} answerMaxMs */
  #ask(answerMaxMs) {
    this.#post({ kind: "ask", isVisible: !globalThis.document?.hidden })
    this.#takeover ??= setTimeout(() => this.#lead(), answerMaxMs)
  }

  #lead() {
    this.#takeover = undefined
    this.#term++
    this.#isLeader = true
    this.#tab.lead()
    this.announce()
  }

  #follow() {
    clearTimeout(this.#takeover)
    this.#takeover = undefined
    if (this.#isLeader) this.#tab.follow()
    this.#isLeader = false
  }

  #resign() {
    if (this.#isLeader) this.#post({ kind: "resign" })
    this.#follow()
  }

  /** @param {TabMessage} message */
  #post(message) {
    this.#channel?.postMessage(message)
  }
}
