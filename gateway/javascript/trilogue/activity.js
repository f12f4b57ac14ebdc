// Typing and presence: signals that their sender repeats, and that expire at their receivers.

/** @typedef {"typing" | "present"} Kind */
/** @typedef {ReturnType<typeof setTimeout>} Timer */

const REPEAT_MS = { typing: 3000, present: 10_000 }
const EXPIRE_MS = { typing: 6000, present: 30_000 }

/**
 * Returns whether a signal's value is one of this module's.
 * @param {any} value @returns {value is { trilogue: Kind, on: boolean }}
 */
export const isActivity = value => value?.trilogue === "typing" || value?.trilogue === "present"

/** What the member tells others. */
export class OwnActivity {
  #signal
  /** The rooms in which a typing signal is too recent to be repeated. @type {Map<string, number>} */
  #typedAt = new Map()
  /** @type {Map<string, Timer>} */
  #present = new Map()

  /** @param {(room: string, value: unknown) => Promise<void>} signal */
  constructor(signal) {
    this.#signal = signal
  }

  /** @param {string} room @param {boolean} isTyping */
  typing(room, isTyping) {
    for (const [name, at] of this.#typedAt) if (Date.now() - at >= EXPIRE_MS.typing) this.#typedAt.delete(name)
    if (!isTyping) {
      if (this.#typedAt.delete(room)) this.#tell(room, "typing", false)
    } else if (Date.now() - (this.#typedAt.get(room) ?? -Infinity) >= REPEAT_MS.typing) {
      this.#typedAt.set(room, Date.now())
      this.#tell(room, "typing", true)
    }
  }

  /**
   * A message ends the typing at its receivers, so the next keystroke must be told at once.
   * @param {string} room
   */
  wrote(room) {
    this.#typedAt.delete(room)
  }

  /** @param {string} room @param {boolean} isPresent */
  async presence(room, isPresent) {
    if (isPresent === this.#present.has(room)) return
    clearInterval(this.#present.get(room))
    this.#present.delete(room)
    if (isPresent) this.#present.set(room, setInterval(() => this.#tell(room, "present", true), REPEAT_MS.present))
    await this.#tell(room, "present", isPresent)
  }

  leaveAll() {
    return Promise.all([...this.#present.keys()].map(room => this.presence(room, false)))
  }

  /**
   * A lost signal is repeated or expires.
   * @param {string} room @param {Kind} kind @param {boolean} on
   */
  #tell(room, kind, on) {
    return this.#signal(room, { trilogue: kind, on }).catch(() => {})
  }
}

/** What others have told the member. */
export class OthersActivity {
  #changed
  /** @type {Map<string, Record<Kind, Map<string, Timer>>>} */
  #rooms = new Map()

  /** @param {(room: string) => void} changed */
  constructor(changed) {
    this.#changed = changed
  }

  /** @param {string} room */
  of(room) {
    /** @param {Kind} kind */
    const names = kind => [...this.#rooms.get(room)?.[kind].keys() ?? []].sort()
    return { typing: names("typing"), present: names("present") }
  }

  /** @param {string} room @param {string} sender @param {Kind} kind @param {boolean} on */
  set(room, sender, kind, on) {
    const timers = this.#rooms.get(room) ?? { typing: new Map(), present: new Map() }
    clearTimeout(timers[kind].get(sender))
    const wasOn = timers[kind].delete(sender)
    if (on) timers[kind].set(sender, setTimeout(() => this.set(room, sender, kind, false), EXPIRE_MS[kind]))
    if (timers.typing.size || timers.present.size) this.#rooms.set(room, timers)
    else this.#rooms.delete(room)
    if (on !== wasOn) this.#changed(room)
  }

  /** @param {string} room */
  forget(room) {
    for (const kind of /** @type {const} */ (["typing", "present"])) {
      for (const sender of this.of(room)[kind]) this.set(room, sender, kind, false)
    }
  }

  clear() {
    for (const { typing, present } of this.#rooms.values()) [...typing.values(), ...present.values()].forEach(clearTimeout)
    this.#rooms.clear()
  }
}
