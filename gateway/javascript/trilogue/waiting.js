// Delays, wake-ups and turns.

const RETRY_AFTER_MS = [1000, 3000, 5000]
const JITTER = 0.2

/** @param {number} failures The number of failures before the latest one. */
export const retryDelayMs = failures =>
  RETRY_AFTER_MS[Math.min(failures, RETRY_AFTER_MS.length - 1)] * (1 + JITTER * (2 * Math.random() - 1))

/**
 * One listener serves all of a signal's callbacks, because Node warns of more than ten.
 * @type {WeakMap<AbortSignal, Set<() => void>>}
 */
const callbacksOf = new WeakMap()

/**
 * Calls back when the signal aborts, and returns a function that undoes this.
 * @param {AbortSignal} signal @param {() => void} callback
 */
function onAbort(signal, callback) {
  const callbacks = callbacksOf.get(signal) ?? new Set()
  if (!callbacksOf.has(signal)) signal.addEventListener("abort", () => callbacks.forEach(call => call()))
  callbacksOf.set(signal, callbacks.add(callback))
  return () => callbacks.delete(callback)
}

/**
 * Returns a controller that aborts with any of these signals. Abort it after use, which frees it.
 * `AbortSignal.any` is missing before Safari 17.4, and leaks in Node.
 * @param {(AbortSignal | undefined)[]} signals
 */
export function controllerWith(...signals) {
  const controller = new AbortController()
  const undos = signals.map(signal => signal && onAbort(signal, () => controller.abort()))
  onAbort(controller.signal, () => undos.forEach(undo => undo?.()))
  if (signals.some(signal => signal?.aborted)) controller.abort()
  return controller
}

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
      const wake = () => {
        clearTimeout(timer)
        this.#waiters.delete(wake)
        undo()
        resolve(undefined)
      }
      const timer = ms === undefined ? undefined : setTimeout(wake, ms)
      this.#waiters.add(wake)
      const undo = onAbort(signal, wake)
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
