// Elects one leader among the clients that share a storage, and passes notices between them.
//
// Followers keep asking for the leader, and one takes over if there is no answer. A Web Lock would not do: pages without HTTPS
// have none, and a frozen tab keeps its lock. Two leaders for a moment are harmless (see stream.js and outbox.js).

/** @import { Problem, State } from "../trilogue.js" */
/** @import { Notice } from "./records.js" */

import { digitsOf } from "./database.js"
import { newId } from "./ids.js"

const ASK_EVERY_MS = 2000
const ANSWER_MAX_MS = 3000
const FIRST_ANSWER_MAX_MS = 200
const THROTTLED_AFTER_MS = 5000

/**
 * @typedef {{ state: State, problem?: Problem, token?: { exp: number, rights: string } }} Standing
 * @typedef {{ kind: "ask", isVisible: boolean } | ({ kind: "lead", term: number, id: string } & Standing)
 *   | { kind: "resign" } | { kind: "notices", notices: Notice[] }} TabMessage
 * @typedef {{ lead(): void, follow(): void, standing(): Standing, setStanding(standing: Standing): void,
 *   notices(notices: Notice[]): void, canDoBetter(leader: Standing): Promise<boolean>, resumed(): void }} Tab
 */

export class Tabs {
  #id = digitsOf(Date.now()) + newId()
  #term = 0
  #isLeader = false
  #tickedAt = Date.now()
  #isFrozen = false
  #comparedAt = 0
  /** @type {string | undefined} */
  #channelName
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
    const { document } = globalThis
    const options = { signal: closed }
    globalThis.addEventListener?.("pageshow", () => this.#resume(), options)
    document?.addEventListener("resume", () => this.#resume(), options)
    document?.addEventListener("visibilitychange", () => document.hidden || this.#resume(), options)
    if (channelName === undefined || !globalThis.BroadcastChannel) {
      this.#lead()
      return
    }
    this.#channelName = channelName
    this.#channel = new BroadcastChannel(channelName)
    this.#channel.addEventListener("message", event => this.#receive(event.data))
    this.#ticker = setInterval(() => this.#tick(), ASK_EVERY_MS)
    globalThis.addEventListener?.("pagehide", () => this.#freeze(), options)
    document?.addEventListener("freeze", () => this.#freeze(), options)
    this.#ask(FIRST_ANSWER_MAX_MS)
  }

  /** @param {Notice[]} notices */
  publish(notices) {
    this.#post({ kind: "notices", notices })
  }

  /** Tells the followers who leads, and its state. */
  announce() {
    if (this.#isLeader) this.#post({ kind: "lead", term: this.#term, id: this.#id, ...this.#tab.standing() })
  }

  /** Tells the other tabs of a sign-out, also after `close`. */
  forget() {
    const channel = this.#channel ?? (this.#channelName === undefined ? undefined : new BroadcastChannel(this.#channelName))
    channel?.postMessage({ kind: "notices", notices: [{ type: "forget" }] })
    if (channel !== this.#channel) channel?.close()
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
    this.#tab.setStanding(message)
    this.#compareWith(message)
  }

  /**
   * Takes over from a leader whose token is worse than this tab's.
   * @param {Standing} leader
   */
  async #compareWith(leader) {
    if (leader.state === "connecting" || Math.abs(Date.now() - this.#comparedAt) < ASK_EVERY_MS / 2) return
    this.#comparedAt = Date.now()
    const term = this.#term
    if (await this.#tab.canDoBetter(leader) && term === this.#term && this.#channel && !this.#isFrozen) this.#lead()
  }

  #freeze() {
    this.#isFrozen = true
    this.#resign()
    this.#tab.setStanding({ state: "connecting" })
  }

  #resume() {
    this.#tab.resumed()
    if (this.#isFrozen && this.#channel && !this.#isLeader) {
      this.#follow()
      this.#ask(FIRST_ANSWER_MAX_MS)
    }
    this.#isFrozen = false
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
    clearTimeout(this.#takeover)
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
