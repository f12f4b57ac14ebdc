// Requests to the gateway: credentials, errors, retries, and recovery from dead connections.

/** @import { Tokens } from "./tokens.js" */

import { closedError, failure, TrilogueError } from "./errors.js"
import { Exchange } from "./exchange.js"
import { Bell, retryDelayMs } from "./waiting.js"

const UPLOAD_MIN_BYTES_PER_MS = 1  // `fetch` does not report an upload's progress, so a body gets the time for this rate.
const POOL_CONNECTIONS = 6  // what a browser keeps open to one host
const PROBE_MAX_MS = 2000
const PROBLEM_PREFIX = "urn:trilogue:problem:"

/** @typedef {{ value?: unknown, headers?: Record<string, string>, signal?: AbortSignal, extraMs?: number }} RequestOptions */

/** @param {string} route @param {(string | number)[]} names */
export const pathOf = (route, ...names) => ["v1", route, ...names.map(encodeURIComponent)].join("/")

export const notGatewayError = () => failure("offline", "The response is not from a gateway.")

/** An error response. */
export class ResponseError extends TrilogueError {
  /** @param {Response} response @param {string} text */
  constructor({ status, headers }, text) {
    const problem = jsonOf(text)
    const type = String(problem?.type).startsWith(PROBLEM_PREFIX) ? problem.type.slice(PROBLEM_PREFIX.length) : `http-${status}`
    super({ type, status, message: problem?.detail ?? `The server answered ${status}.`, error: problem?.error })
    this.headers = headers
  }
}

/**
 * Returns undefined if the text is not JSON.
 * @param {string} text
 */
function jsonOf(text) {
  try {
    return JSON.parse(text)
  } catch {
    return undefined
  }
}

export class Gateway {
  #root
  #closed
  #report
  /** @type {Set<Exchange>} */
  #exchanges = new Set()
  #retryNow = new Bell()
  #isProbing = false

  /** @param {URL} root @param {Tokens} tokens @param {AbortSignal} closed @param {(error: unknown) => void} report */
  constructor(root, tokens, closed, report) {
    this.#root = root
    this.tokens = tokens
    this.#closed = closed
    this.#report = report
  }

  /**
   * Makes one attempt.
   * @param {string} method @param {string} path @param {RequestOptions} [options]
   */
  async ask(method, path, options = {}) {
    const { exchange, response } = await this.#open(method, path, options)
    try {
      const text = await exchange.text(response)
      const json = text ? jsonOf(text) : null
      if (json === undefined) throw notGatewayError()
      return { status: response.status, headers: response.headers, json }
    } finally {
      this.#finish(exchange)
    }
  }

  /**
   * Yields the text of an event stream.
   * @param {string} path @param {AbortSignal} signal @param {Record<string, string>} [headers]
   */
  async *follow(path, signal, headers) {
    const { exchange, response } = await this.#open("GET", path, { signal, headers })
    try {
      if (!response.headers.get("content-type")?.startsWith("text/event-stream")) throw notGatewayError()
      yield* exchange.chunks(response)
    } finally {
      this.#finish(exchange)
    }
  }

  /**
   * Repeats `work` until it returns, or `signal` aborts.
   * @param {AbortSignal} signal @param {() => Promise<unknown>} work
   */
  async persist(signal, work) {
    for (let failures = 0; !signal.aborted; failures++) {
      try {
        await work()
        return
      } catch (error) {
        if (!(error instanceof TrilogueError) && !signal.aborted) this.#report(error)
      }
      await this.backOff(failures, signal)
    }
  }

  /** @param {number} failures @param {AbortSignal} signal */
  backOff(failures, signal) {
    return this.#retryNow.wait(signal, retryDelayMs(failures))
  }

  retryNow() {
    this.#retryNow.ring()
  }

  /**
   * Fails the requests that have received nothing since `time`, when the network was still down.
   * @param {number} time
   */
  abandonSilentSince(time) {
    for (const exchange of this.#exchanges) if (exchange.heardAt < time) exchange.end()
  }

  /**
   * Returns a successful response whose body is still to be read.
   * @param {string} method @param {string} path @param {RequestOptions} options
   */
  async #open(method, path, options) {
    if (this.#closed.aborted) throw closedError()
    const credentials = await this.tokens.headers()
    try {
      return await this.#openAs(credentials, method, path, options)
    } catch (error) {
      if (!(error instanceof ResponseError) || error.status !== 401) throw error
      this.tokens.drop(credentials)
      const renewed = await this.tokens.headers()
      if (renewed.authorization === credentials.authorization) throw error
      return this.#openAs(renewed, method, path, options)
    }
  }

  /** @param {Record<string, string>} credentials @param {string} method @param {string} path @param {RequestOptions} options */
  async #openAs(credentials, method, path, { value, headers, signal = this.#closed, extraMs = 0 }) {
    const body = value === undefined ? undefined : new TextEncoder().encode(JSON.stringify(value))
    const request = { method, body, headers: { "content-type": "application/json", ...credentials, ...headers } }
    const uploadMs = (body?.length ?? 0) / UPLOAD_MIN_BYTES_PER_MS
    const exchange = new Exchange(signal)
    this.#exchanges.add(exchange)
    try {
      const response = await exchange.begin(new URL(path, this.#root), request, extraMs + uploadMs)
      if (!response.ok) throw new ResponseError(response, await exchange.text(response))
      return { exchange, response }
    } catch (error) {
      this.#finish(exchange)
      throw error
    }
  }

  /** @param {Exchange} exchange */
  #finish(exchange) {
    exchange.end()
    this.#exchanges.delete(exchange)
    if (exchange.wasSilent && !this.#isProbing) this.#probe()
  }

  /**
   * Clears the pool of idle connections. If one connection is dead, the others probably are too, and each would cost a
   * retry. So this occupies all of them at once, and closes those that do not answer.
   */
  async #probe() {
    this.#isProbing = true
    const over = new AbortController()
    const timer = setTimeout(() => over.abort(), PROBE_MAX_MS)
    const probes = Array.from({ length: POOL_CONNECTIONS }, async () => {
      const signal = AbortSignal.any([this.#closed, over.signal])
      await fetch(new URL("healthz", this.#root), { method: "HEAD", cache: "no-store", signal })
    })
    await Promise.allSettled(probes)
    clearTimeout(timer)
    this.#isProbing = false
    this.retryNow()
  }
}
