// Tells the gateway's responses from those of proxies and portals, which count as failures of the network.

import { failure, TrilogueError } from "./errors.js"

/** The gateway's clock, in every response. */
export const TIME_HEADER = "trilogue-time"
const PROBLEM_PREFIX = "urn:trilogue:problem:"

/** A response of something else than the gateway. */
export class ForeignError extends TrilogueError {
  /** @param {number} status */
  constructor(status) {
    super(failure("offline", `A proxy or a portal has answered ${status} in place of the gateway.`))
    this.foreignStatus = status
  }
}

/** An error response of the gateway. */
export class ResponseError extends TrilogueError {
  /** @param {Response} response @param {any} problem */
  constructor({ status, headers }, problem) {
    const type = problem?.type.slice(PROBLEM_PREFIX.length) ?? `http-${status}`
    super({ type, status, message: problem?.detail ?? `The server answered ${status}.`, error: problem?.error })
    this.headers = headers
  }
}

/** @param {string} method @param {Response} response @param {string} text */
export function errorOf(method, response, text) {
  const problem = jsonOf(text)
  if (typeof problem?.type === "string" && problem.type.startsWith(PROBLEM_PREFIX)) return new ResponseError(response, problem)
  const isBare = method.toUpperCase() === "HEAD" && response.headers.get("content-type") === "application/problem+json"
  return isBare ? new ResponseError(response, undefined) : new ForeignError(response.status)
}

/**
 * Returns the error of a stream's `problem` event.
 * @param {{ type: string, status: number, detail: string }} problem
 */
export const streamError = ({ type, status, detail }) =>
  new TrilogueError({ type: type.slice(PROBLEM_PREFIX.length), status, message: detail })

/**
 * Returns undefined if the text is not JSON.
 * @param {string} text
 */
export function jsonOf(text) {
  try {
    return JSON.parse(text)
  } catch {
    return undefined
  }
}

/** Converts this device's times to the gateway's. The device's clock counts as right until a response disproves that. */
export class GatewayClock {
  #aheadMs = 0
  /** The gateway's time in its last response. */
  last = 0

  /** @param {number} time The gateway's, at a moment between `askedAt` and now. @param {number} askedAt */
  note(time, askedAt) {
    this.#aheadMs = Math.min(Math.max(this.#aheadMs, time - Date.now()), time - askedAt)
    this.last = time
  }

  /** @param {number} localTime */
  timeOf(localTime) {
    return localTime + this.#aheadMs
  }
}
