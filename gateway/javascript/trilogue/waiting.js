// Delays, wake-ups and turns.

const RETRY_AFTER_MS = [1000, 3000, 5000]
const JITTER = 0.2

/** @param {number} failures The number of failures before the latest one. */
export const retryDelayMs = failures =>
  RETRY_AFTER_MS[Math.min(failures, RETRY_AFTER_MS.length - 1)] * (1 + JITTER * (2 * Math.random() - 1))

/** Wakes everything that waits for it. */
export class Bell {
  /** @type {Set<() => void>} */
  #waiters = new Set()
  /** How often it has rung. A loop compares this, so that it misses no ring while it works. */
  rings = 0

  ring() {
    this.rings++
    for (const wake of this.#waiters) wake()
  }

  /**
   * Resolves at the next ring, after `ms`, or once `signal` has aborted.
   * @param {AbortSignal} signal @param {number} [ms]
   */
  wait(signal, ms) {
    return new Promise(resolve => {
      const own = AbortSignal.any([signal])  // Node warns if one signal has more than ten listeners.
      const wake = () => {
        clearTimeout(timer)
        this.#waiters.delete(wake)
        own.removeEventListener("abort", wake)
        resolve(undefined)
      }
      const timer = ms === undefined ? undefined : setTimeout(wake, ms)
      this.#waiters.add(wake)
      own.addEventListener("abort", wake)
      if (signal.aborted) wake()
    })
  }
}

/** Runs a limited number of tasks at a time, in the order of their arrival. */
export class Turns {
  /** @type {((_: unknown) => void)[]} */
  #waiting = []
  #free

  /** @param {number} count */
  constructor(count) {
    this.#free = count
  }

  /** @template T @param {() => Promise<T>} task */
  async run(task) {
    if (this.#free > 0) this.#free--
    else await new Promise(resolve => this.#waiting.push(resolve))
    try {
      return await task()
    } finally {
      const next = this.#waiting.shift()
      if (next) next(undefined)
      else this.#free++
    }
  }
}
