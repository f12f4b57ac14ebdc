// Requests to the gateway, the token, and the polling that keeps a view current.

import { claimsOf } from "../trilogue/tokens.js"
import { redraw } from "./dom.js"
import { parse } from "./json.js"

const SILENCE_MAX_MS = 60_000
const LATE_MS = 4000
const RETRY_MS = 2000
export const SEE_STATUS = "Run `trilogue status` to see why."
const TOKEN = `trilogue ${new URL(".", import.meta.url).pathname} token`
const CHAT = `trilogue ${new URL("..", import.meta.url).pathname}`

/** The owner signs in once, for the chat page and the console. Returns where the chat page keeps such a token, if it has one. */
function sharedKey() {
  const key = `${CHAT} token ${localStorage.getItem(CHAT)}`
  return claimsOf(localStorage.getItem(key) ?? "").trilogue === "owner" ? key : ""
}

const savedToken = () => sessionStorage.getItem(TOKEN) ?? localStorage.getItem(sharedKey())
export const hasToken = () => savedToken() !== null
export const signIn = token => sessionStorage.setItem(TOKEN, token)

export function signOut() {
  sessionStorage.removeItem(TOKEN)
  const shared = sharedKey()
  if (shared) for (const key of [shared, CHAT]) localStorage.removeItem(key)
}

/** Returns an idempotency key. `crypto.randomUUID` is missing on pages without HTTPS. */
export const newKey = () => `console-${crypto.getRandomValues(new BigUint64Array(2)).join("-")}`

/** Returns the path of a public route for an actor. `last` is a method or a seq. */
export function pathOf(route, actor, last) {
  const parts = [actor.class, actor.id, last].map(encodeURIComponent)
  return `../v1/${route}/${parts.join(/^\.\.?$/.test(actor.id) ? "%2F" : "/")}`  // A browser would resolve "." and "..".
}

/** An array repeats its parameter. */
export const queryOf = values => String(new URLSearchParams(Object.entries(values)
  .flatMap(([name, value]) => [value].flat().map(one => [name, one])).filter(([, value]) => (value ?? "") !== "")))

/** A failed request. `status` is 0 if there was no response. `isTransient` means that the same request may yet succeed. */
export class Failure extends Error {
  constructor(status, problem) {
    const detail = problem?.detail ?? (status ? `the gateway answered with status ${status}` : "the gateway does not answer")
    // After its cause, this error has advice for a program that sends messages.
    super(problem?.type === "urn:trilogue:problem:unavailable" ? `${detail.split(". ")[0]}. ${SEE_STATUS}` : detail)
    const isFinal = status === 501 || problem?.type === "urn:trilogue:problem:call-failed"
    Object.assign(this, { status, isTransient: [0, 408, 429].includes(status) || (status >= 500 && !isFinal) })
  }
}

async function request(path, { headers, body, isRaw } = {}) {
  const token = savedToken()
  const credentials = token === null ? {} : { authorization: `Bearer ${token}` }
  // An actor's id is in the path of a public route, which a proxy may rewrite.
  const sentPath = path.startsWith("../v1/") ? { "trilogue-path": path.slice("..".length).split("?")[0] } : {}
  let response, text
  try {
    response = await fetch(path, {
      method: body === undefined ? "GET" : "POST",
      headers: { ...credentials, ...sentPath, ...headers },
      body,
      cache: "no-store",
      signal: AbortSignal.timeout(SILENCE_MAX_MS),
    })
    text = await response.text()
  } catch {
    throw new Failure(0)
  }
  if (isRaw && response.ok) return { status: response.status, text }
  let json
  try {
    json = parse(text)
  } catch {
    throw new Failure(response.ok ? 502 : response.status)  // A proxy has answered in the gateway's place.
  }
  if (!response.ok) throw new Failure(response.status, json)
  return { status: response.status, json }
}

export const get = async (path, query = {}) => (await request(`${path}?${queryOf(query)}`)).json
export const getText = async address => (await request(address, { isRaw: true })).text
export const post = (path, body, headers) =>
  request(path, { body, headers: { "content-type": "application/json", ...headers } })

/**
 * Data that is loaded every `everyMs()` while the tab is visible. `load` gets the previous data. After a failure, `data` stays
 * as it was, and `error` is set. `isLate` means that a request takes long. A feed that `isMinor` does not make its view stale.
 */
export class Feed {
  data = null
  error = null
  loadedMs = null
  isLate = false
  isLive = true
  #run = null

  constructor(load, everyMs, { isMinor = false } = {}) {
    Object.assign(this, { load, everyMs, isMinor })
  }

  /** Loads the data now. The response to an earlier request is ignored. */
  async start() {
    this.stop()
    const run = this.#run = new AbortController()
    const late = setTimeout(() => this.#show(run, { isLate: true }), LATE_MS)
    const outcome = await this.load(this.data)
      .then(data => ({ data, error: null, loadedMs: Date.now() }), error => ({ error }))
    clearTimeout(late)
    if (run.signal.aborted) return
    this.#show(run, { ...outcome, isLate: false })
    const everyMs = this.isLive ? this.everyMs() : Infinity
    const waitMs = this.error?.isTransient ? RETRY_MS : Math.max(everyMs, this.error ? RETRY_MS : 0)
    if (waitMs < Infinity) setTimeout(() => this.#startWhenVisible(run), waitMs)
    if (outcome.error && !(outcome.error instanceof Failure)) throw outcome.error
  }

  stop() {
    this.#run?.abort()
  }

  /** Switches the polling on or off. A request that is late or has failed is still completed, so that its note disappears. */
  setLive(isLive) {
    this.isLive = isLive
    if (isLive) this.start()
    else if (!this.isLate && !this.error) this.stop()
  }

  #show(run, fields) {
    if (run.signal.aborted) return
    Object.assign(this, fields)
    redraw()
  }

  #startWhenVisible({ signal }) {
    if (document.hidden) document.addEventListener("visibilitychange", () => this.start(), { once: true, signal })
    else if (!signal.aborted) this.start()
  }
}
