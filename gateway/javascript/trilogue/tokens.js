// The member's token, renewed through the user's callback before it expires and after the gateway has rejected it.

import { failure, TrilogueError } from "./errors.js"

const RENEW_AFTER_SHARE = 0.75  // of the token's remaining lifetime
const RENEW_AFTER_MIN_MS = 1000
const CALLBACK_MAX_MS = 8000

/**
 * Returns a JWT's claims, unverified, or {} if it has none.
 * @param {string} token @returns {{sub?: string, exp?: number, trilogue?: unknown}}
 */
export function claimsOf(token) {
  try {
    const bytes = atob(token.split(".")[1].replaceAll("-", "+").replaceAll("_", "/"))
    return JSON.parse(new TextDecoder().decode(Uint8Array.from(bytes, byte => byte.charCodeAt(0)))) ?? {}
  } catch {
    return {}
  }
}

/** @param {string} message */
const unauthorized = message => new TrilogueError({ type: "invalid-token", status: 401, message })

export class Tokens {
  #getToken
  #token = ""
  #renewAt = 0
  /** @type {Promise<void> | undefined} */
  #renewal

  /** @param {() => string | Promise<string>} getToken @param {string | undefined} member */
  constructor(getToken, member) {
    this.#getToken = getToken
    /** Empty until the first token has named the member. */
    this.member = member ?? ""
  }

  /**
   * Returns the headers that identify the member.
   * @returns {Promise<Record<string, string>>}
   */
  async headers() {
    if (this.#token) this.renewIfDue()
    else await this.#renew()
    return { authorization: `Bearer ${this.#token}` }
  }

  /** What other tabs may know of the token. */
  get summary() {
    const { exp = 0, trilogue } = claimsOf(this.#token)
    return this.#token ? { exp, rights: JSON.stringify(trilogue ?? {}) } : undefined
  }

  /** Renews in the background. If that fails, the old token serves until the gateway rejects it. */
  renewIfDue() {
    if (this.#token && Date.now() >= this.#renewAt) this.#renew().catch(() => {})
  }

  /**
   * Drops the token, unless it is newer than the rejected one.
   * @param {Record<string, string>} [rejected]
   */
  drop(rejected) {
    if (!rejected || rejected.authorization === `Bearer ${this.#token}`) this.#token = ""
  }

  #renew() {
    this.#renewAt = Date.now() + RENEW_AFTER_MIN_MS
    this.#renewal ??= new Promise((resolve, reject) => {
      // The callback's own request may hang on a dead connection. A late token is still used.
      const timer = setTimeout(() => reject(failure("no-token", "getToken has not returned in time.")), CALLBACK_MAX_MS)
      this.#fetch().then(resolve, reject).finally(() => clearTimeout(timer))
    }).then(() => {}).finally(() => this.#renewal = undefined)
    return this.#renewal
  }

  async #fetch() {
    let token
    try {
      token = await this.#getToken()
    } catch (cause) {
      throw Object.assign(failure("no-token", `getToken has failed: ${cause}`), { cause })
    }
    if (typeof token !== "string" || !/^\s*[!-~]+\s*$/.test(token)) {
      throw unauthorized("getToken must return a token as a string.")
    }
    const { sub, exp } = claimsOf(token.trim())
    this.member ||= sub ?? ""
    if (!this.member) throw unauthorized("getToken must return a JWT with a `sub`.")
    if (sub !== undefined && sub !== this.member) throw unauthorized(`The token is for ${sub}, not for ${this.member}.`)
    // If the token seems expired, this machine's clock may be wrong. Then only a 401 renews it.
    const leftMs = (exp ?? 0) * 1000 - Date.now()
    this.#renewAt = leftMs > 0 ? Date.now() + Math.max(leftMs * RENEW_AFTER_SHARE, RENEW_AFTER_MIN_MS) : Infinity
    this.#token = token.trim()
  }
}
