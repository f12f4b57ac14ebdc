// Requests to the gateway: credentials, errors, retries, and recovery from dead connections.

/** @import { Tokens } from "./tokens.js" */

import { closedError, TrilogueError } from "./errors.js"
import { Exchange } from "./exchange.js"
import { pathHeaders, withProxyRefusal } from "./proxies.js"
import { errorOf, ForeignError, GatewayClock, jsonOf, ResponseError, TIME_HEADER } from "./responses.js"
import { Bell, controllerWith, retryDelayMs } from "./waiting.js"

const UPLOAD_MIN_BYTES_PER_MS = 1  // `fetch` does not report an upload's progress, so a body gets the time for this rate.
const POOL_CONNECTIONS = 6  // what a browser keeps open to one host
const PROBE_MAX_MS = 2000

/** @typedef {{ value?: unknown, headers?: Record<string, string>, signal?: AbortSignal, extraMs?: number }} RequestOptions */

/** @param {string} route @param {(string | number)[]} names */
export const pathOf = (route, ...names) => ["v1", route, ...names.map(encodeURIComponent)].join("/")

/** @param {unknown} value */
const bodyOf = value => value === undefined ? undefined : new TextEncoder().encode(JSON.stringify(value))

export class Gateway {
  #root
  #closed
  #report
  /** @type {Set<Exchange>} */
  #exchanges = new Set()
  #retryNow = new Bell()
  #isProbing = false
  clock = new GatewayClock()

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
    const { response, text } = await this.#read(method, path, options).catch(async error => {
      const { value, signal } = options
      throw await withProxyRefusal(error, path, bodyOf(value)?.length ?? 0, {
        small: () => this.isReachable(signal),
        padded: bytes => this.#read("POST", "v1/me", { value: " ".repeat(bytes), signal }),
      })
    })
    const { status, headers } = response
    const json = text ? jsonOf(text) : null
    const isOfSession = headers.has("stream-next-offset") || headers.has("stream-revision")
    const isCut = !text && status !== 204 && method.toUpperCase() !== "HEAD" && !isOfSession
    if (json === undefined || isCut) throw new ForeignError(status)
    if (!headers.has(TIME_HEADER) && !isOfSession) throw new ForeignError(status)
    return { status, headers, json }
  }

  /**
   * Resolves to whether the gateway answers, and accepts this tab's token.
   * @param {AbortSignal} [signal]
   */
  isReachable(signal) {
    return this.#identify(signal).then(Boolean, () => false)
  }

  /**
   * Yields the text of an event stream.
   * @param {string} path @param {RequestOptions & { pauseMs?: number }} options
   */
  async *follow(path, options) {
    const { exchange, response } = await this.#open("GET", path, options)
    try {
      const { status, headers } = response
      const isStream = headers.get("content-type")?.startsWith("text/event-stream")
      if (!isStream || !headers.has(TIME_HEADER)) throw new ForeignError(status)
      exchange.isStream = !options.extraMs && !options.pauseMs
      yield* exchange.chunks(response, options.pauseMs)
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
  abandonSilentSince(time, { onlyStreams = false } = {}) {
    for (const exchange of this.#exchanges) if (exchange.heardAt < time && (exchange.isStream || !onlyStreams)) exchange.end()
  }

  /** @param {AbortSignal} [signal] */
  async #identify(signal) {
    const { response, text } = await this.#read("GET", "v1/me", { signal })
    const me = jsonOf(text)
    return typeof me?.name === "string" && typeof me.tokens === "boolean" ? response : undefined
  }

  /** @param {string} method @param {string} path @param {RequestOptions} options */
  async #read(method, path, options) {
    const { exchange, response } = await this.#open(method, path, options)
    try {
      return { response, text: await exchange.text(response) }
    } finally {
      this.#finish(exchange)
    }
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
      const status = error instanceof ForeignError ? error.foreignStatus : error instanceof ResponseError && error.status
      if (status !== 401) throw error
      this.tokens.drop(credentials)
      const renewed = await this.tokens.headers()
      if (renewed.authorization === credentials.authorization) throw error
      return this.#openAs(renewed, method, path, options)
    }
  }

  /** @param {Record<string, string>} credentials @param {string} method @param {string} path @param {RequestOptions} options */
  async #openAs(credentials, method, path, { value, headers, signal = this.#closed, extraMs = 0 }) {
    const body = bodyOf(value)
    const url = new URL(path, this.#root)
    const sentPath = pathHeaders(url.pathname.slice(this.#root.pathname.length - 1))
    const request = { method, body, headers: { "content-type": "application/json", ...sentPath, ...credentials, ...headers } }
    const uploadMs = (body?.length ?? 0) / UPLOAD_MIN_BYTES_PER_MS
    const exchange = new Exchange(signal)
    this.#exchanges.add(exchange)
    try {
      const askedAt = Date.now()
      const response = await exchange.begin(url, request, extraMs + uploadMs)
      if (Number(response.headers.get(TIME_HEADER))) this.clock.note(Number(response.headers.get(TIME_HEADER)), askedAt)
      if (!response.ok) throw errorOf(method, response, await exchange.text(response))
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
    const over = controllerWith(this.#closed)
    const timer = setTimeout(() => over.abort(), PROBE_MAX_MS)
    const probes = Array.from({ length: POOL_CONNECTIONS }, async () => {
      await fetch(new URL("healthz", this.#root), { method: "HEAD", cache: "no-store", signal: over.signal })
    })
    await Promise.allSettled(probes)
    clearTimeout(timer)
    over.abort()
    this.#isProbing = false
    this.retryNow()
  }
}
