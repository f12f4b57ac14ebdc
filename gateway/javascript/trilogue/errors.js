// The client's error, and which failures are worth a retry.

/** @import { Problem } from "../trilogue.js" */

const RETRIED_STATUSES = new Set([401, 408, 429])

export class TrilogueError extends Error {
  /** @param {Problem} problem */
  constructor({ type, status, message, error, room }) {
    super(message)
    this.name = "TrilogueError"
    this.type = type
    this.status = status
    if (error) this.error = error
    if (room) this.room = room
  }
}

/**
 * Returns an error that no response has caused.
 * @param {string} type @param {string} message
 */
export const failure = (type, message) => new TrilogueError({ type, status: 0, message })

/** The failure of a connection that was refused or has broken, or of a response that the browser withholds. */
export class BrokenError extends TrilogueError {
  /** @param {unknown} cause */
  constructor(cause) {
    super(failure("offline", "There is no connection to the gateway."))
    this.cause = cause
  }
}

/** The failure of a connection that has sent nothing for too long. */
export class SilenceError extends TrilogueError {
  constructor() {
    super(failure("offline", "The gateway does not answer, or a proxy holds its response back."))
  }
}

/**
 * Returns whether a storage has failed for lack of space, in the words of browsers, SQLite or a file system.
 * @param {any} error
 */
export const isStorageFull = error =>
  /QuotaExceeded|SQLITE_FULL|ENOSPC|is full/i.test(`${error?.name} ${error?.code} ${error?.message}`)

export const closedError = () => failure("closed", "The client is closed.")

/** @param {unknown} error @param {string} type */
export const hasType = (error, type) => error instanceof TrilogueError && error.type === type

/**
 * Returns whether the same request would fail again.
 * @param {unknown} error @returns {error is TrilogueError}
 */
export function isRefusal(error) {
  if (!(error instanceof TrilogueError)) return false
  return error.type === "call-failed" || (error.status >= 400 && error.status < 500 && !RETRIED_STATUSES.has(error.status))
}

/**
 * Returns an error as plain data.
 * @param {TrilogueError} error @returns {Problem}
 */
export const problemOf = ({ type, status, message, error }) => ({ type, status, message, ...(error && { error }) })
