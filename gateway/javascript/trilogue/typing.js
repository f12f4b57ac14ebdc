// Typing: a signal that its sender repeats, and that expires at its receivers.

const REPEAT_MS = 3000
const EXPIRE_MS = 6000

/**
 * Returns whether a signal's value is this module's.
 * @param {any} value @returns {value is { trilogue: "typing", on: boolean }}
 */
export const isTyping = value => value?.trilogue === "typing"

/** What the member tells others. */
export class OwnTyping {
  #signal
  /** The rooms in which a signal is too recent to be repeated. @type {Map<string, number>} */
  #typedAt = new Map()

  /** @param {(room: string, value: unknown) => Promise<void>} signal */
  constructor(signal) {
    this.#signal = signal
  }

  /** @param {string} room @param {boolean} on */
  typing(room, on) {
    for (const [name, at] of this.#typedAt) if (Date.now() - at >= EXPIRE_MS) this.#typedAt.delete(name)
    if (!on) {
      if (this.#typedAt.delete(room)) this.#tell(room, false)
    } else if (Date.now() - (this.#typedAt.get(room) ?? -Infinity) >= REPEAT_MS) {
      this.#typedAt.set(room, Date.now())
      this.#tell(room, true)
    }
  }

  /**
   * A message ends the typing at its receivers, so the next keystroke must be told at once.
   * @param {string} room
   */
  wrote(room) {
    this.#typedAt.delete(room)
  }

  /**
   * A lost signal is repeated or expires.
   * @param {string} room @param {boolean} on
   */
  #tell(room, on) {
    this.#signal(room, { trilogue: "typing", on }).catch(() => {})
  }
}

/** What others have told the member. */
export class OthersTyping {
  #changed
  /** @type {Map<string, Map<string, ReturnType<typeof setTimeout>>>} */
  #rooms = new Map()

  /** @param {(room: string) => void} changed */
  constructor(changed) {
    this.#changed = changed
  }

  /** @param {string} room */
  of(room) {
    return [...this.#rooms.get(room)?.keys() ?? []].sort()
  }

  /** @param {string} room @param {string} sender @param {boolean} on */
  set(room, sender, on) {
    const timers = this.#rooms.get(room) ?? new Map()
    clearTimeout(timers.get(sender))
    const wasOn = timers.delete(sender)
    if (on) timers.set(sender, setTimeout(() => this.set(room, sender, false), EXPIRE_MS))
    if (timers.size) this.#rooms.set(room, timers)
    else this.#rooms.delete(room)
    if (on !== wasOn) this.#changed(room)
  }

  /** @param {string} room */
  forget(room) {
    for (const sender of this.of(room)) this.set(room, sender, false)
  }

  clear() {
    for (const timers of this.#rooms.values()) for (const timer of timers.values()) clearTimeout(timer)
    this.#rooms.clear()
  }
}
