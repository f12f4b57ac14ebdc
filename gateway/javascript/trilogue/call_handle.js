// A stored call: its result, its events, its stop and its signals. trilogue.d.ts documents them.

/** @import { CallEvent, CallHandle as PublicHandle } from "../trilogue.js" */
/** @import { Engine } from "./engine.js" */
/** @import { RequestOptions } from "./gateway.js" */

import { checkJson, checkName, checkOptions, checkWhole } from "./arguments.js"
import { closedError, failure, isRefusal, SilenceError, TrilogueError } from "./errors.js"
import { pathOf } from "./gateway.js"
import { newId } from "./ids.js"
import { eventsOf } from "./sse.js"
import { controllerWith, Turns } from "./waiting.js"

const RESULT_WAIT_S = 5
const VERDICT_MAX_MS = 10_000  // The gateway waits this long for the worker to take a stop.
const EMPTY_POLL_MIN_MS = 1000
const NOT_IMPLEMENTED = 501

/** The values of a call's events that still count. */
class CurrentValues {
  /** Only appended to, or replaced, so that each event can keep a view of it. @type {{ position: number, value: any }[]} */
  #kept = []

  /** @param {{ position: number, step: string, value?: any, discards?: number[] }} data @returns {CallEvent} */
  add({ position, step, value, discards = [] }) {
    const discarded = new Set(discards)
    if (discarded.size) this.#kept = this.#kept.filter(one => !discarded.has(one.position))
    if (value !== undefined) this.#kept.push({ position, value })
    const kept = this.#kept
    const { length } = kept
    return {
      position,
      step,
      value,
      discards,
      get values() {
        return kept.slice(0, length).map(one => one.value)
      },
    }
  }
}

/** @implements {PublicHandle} */
export class CallHandle {
  #engine
  #path
  /** Aborts once the seq is no longer valid. */
  #sameServer
  #signals = new Turns(1)

  /** @param {Engine} engine @param {string} actorClass @param {string} id @param {number} seq */
  constructor(engine, actorClass, id, seq) {
    this.actorClass = actorClass
    this.id = id
    this.seq = seq
    this.#engine = engine
    this.#path = pathOf("result", actorClass, id, seq)
    this.#sameServer = engine.sameServer.signal
  }

  /** @param {{ signal?: AbortSignal }} [options] */
  async result(options = {}) {
    const { signal } = checkOptions(options, ["signal"])
    const request = { headers: { prefer: `wait=${RESULT_WAIT_S}` }, extraMs: RESULT_WAIT_S * 1000, signal }
    for (;;) {
      const { status, json } = await this.#ask("GET", "", request)
      if (status !== 202) return json
      if (json.stalled) {
        const error = [json.stalled.type, json.stalled.message].filter(Boolean).join(": ") || "an error"
        const message = `The call is not over, but is retried or parked after ${error}. Ask for its result later.`
        throw new TrilogueError({ type: "call-timeout", status: 504, message })
      }
    }
  }

  /** @param {{ after?: number, signal?: AbortSignal }} [options] */
  async *events(options = {}) {
    const { after = 0, signal } = checkOptions(options, ["after", "signal"])
    const path = `${this.#path}/events?after=${checkWhole(after, "after", 0)}`
    const either = this.#orOver(signal)
    try {
      if (!(yield* this.#events(path, either.signal)) && !signal?.aborted) this.#checkOpen()
    } finally {
      either.abort()
    }
  }

  /**
   * Returns whether the call has ended. After a silent stream it polls.
   * @param {string} path @param {AbortSignal} signal
   */
  async *#events(path, signal) {
    const values = new CurrentValues()
    /** @type {Record<string, string>} */
    const headers = {}
    for (let failures = 0, polls = false; !signal.aborted; failures++) {
      try {
        const chunks = this.#engine.gateway.follow(polls ? `${path}&live=long-poll` : path, { signal, headers })
        const beganAt = Date.now()
        const lastId = headers["last-event-id"]
        for await (const events of eventsOf(chunks)) {
          for (const { name, id, data } of events) {
            if (signal.aborted || name === "end") return !signal.aborted
            if (name) continue  // It is an event of a later release.
            failures = 0
            headers["last-event-id"] = id
            yield values.add(data)
          }
          if (!events.length) failures = 0
        }
        if (polls && (lastId !== headers["last-event-id"] || Date.now() - beganAt >= EMPTY_POLL_MIN_MS)) continue
      } catch (error) {
        if (!signal.aborted && isFinal(error)) throw error
        polls ||= error instanceof SilenceError
      }
      await this.#backOff(failures, signal)
    }
    return false
  }

  /** @param {{ running?: boolean }} [options] */
  async cancel(options = {}) {
    const { running = true } = checkOptions(options, ["running"])
    if (typeof running !== "boolean") throw new TypeError("running must be true or false")
    return (await this.#ask("POST", `/cancel?running=${running}`, { extraMs: VERDICT_MAX_MS })).json.cancelled
  }

  /** @param {string} name @param {unknown} [value] */
  async signal(name, value = true) {
    const path = `/signals/${encodeURIComponent(checkName(name, "a signal's name"))}`
    const request = { value: checkJson(value), headers: { "idempotency-key": newId() }, extraMs: VERDICT_MAX_MS }
    return (await this.#signals.run(() => this.#ask("POST", path, request))).json.stored
  }

  /**
   * Repeats a request until it is answered or refused.
   * @param {string} method @param {string} suffix @param {RequestOptions} request
   */
  async #ask(method, suffix, { signal, ...request }) {
    for (let failures = 0; ; failures++) {
      if (signal?.aborted) throw signal.reason ?? failure("closed", "The wait was aborted.")
      this.#checkOpen()
      const either = this.#orOver(signal)
      try {
        return await this.#engine.gateway.ask(method, this.#path + suffix, { ...request, signal: either.signal })
      } catch (error) {
        if (!either.signal.aborted && isFinal(error)) throw error
        await this.#backOff(failures, either.signal)
      } finally {
        either.abort()
      }
    }
  }

  /**
   * Also waits for the client's stream, which tells whether the server is still the same.
   * @param {number} failures @param {AbortSignal} signal
   */
  async #backOff(failures, signal) {
    const engine = this.#engine
    await engine.gateway.backOff(failures, signal)
    while (engine.state !== "online" && !signal.aborted) await engine.progress.wait(signal)
  }

  /** @param {AbortSignal | undefined} signal */
  #orOver(signal) {
    return controllerWith(this.#engine.closed, this.#sameServer, signal)
  }

  #checkOpen() {
    if (this.#engine.closed.aborted) throw closedError()
    if (this.#sameServer.aborted) {
      throw failure("reset", "The server was restored or replaced, so this seq may name another call.")
    }
  }
}

/** @param {unknown} error */
const isFinal = error => !(error instanceof TrilogueError) || error.status === NOT_IMPLEMENTED || isRefusal(error)
