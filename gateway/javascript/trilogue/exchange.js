// One HTTP request, which fails if its connection stays silent. A slow response is fine as long as bytes arrive.

import { BrokenError, SilenceError } from "./errors.js"
import { controllerWith } from "./waiting.js"

export const SILENCE_MAX_MS = 8000  // The stream has a comment at least every 5 s.

export class Exchange {
  #end
  #extraMs = 0
  /** When the request began, or last received something. */
  heardAt = Date.now()
  wasSilent = false
  /** Whether it expects regular comments. */
  isStream = false

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.#end = controllerWith(signal)
  }

  /** @param {URL} url @param {RequestInit} request @param {number} extraMs More time for the response to begin. */
  begin(url, request, extraMs) {
    // Erased text must not stay in the HTTP cache. A redirect comes from something else, such as a hotel's login page.
    const response = fetch(url, { ...request, cache: "no-store", redirect: "error", signal: this.#end.signal })
    this.#extraMs = extraMs
    return this.#hear(response, SILENCE_MAX_MS + extraMs)
  }

  /**
   * Yields the response's text as it arrives.
   * @param {Response} response @param {number} pauseMs More time for each chunk after the first.
   */
  async *chunks(response, pauseMs = 0) {
    const reader = response.body?.getReader()
    if (!reader) {  // The `fetch` of React Native has no streams.
      yield await this.#hear(response.text(), SILENCE_MAX_MS + this.#extraMs)
      return
    }
    const decoder = new TextDecoder()
    for (let extraMs = this.#extraMs; ; extraMs = pauseMs) {
      const { done, value } = await this.#hear(reader.read(), SILENCE_MAX_MS + extraMs)
      if (done) return
      yield decoder.decode(value, { stream: true })
    }
  }

  /** @param {Response} response */
  async text(response) {
    let text = ""
    for await (const chunk of this.chunks(response)) text += chunk
    return text
  }

  end() {
    this.#end.abort()
  }

  /** @template T @param {Promise<T>} promise @param {number} ms */
  async #hear(promise, ms) {
    const timer = setTimeout(() => {
      this.wasSilent = true
      this.end()
    }, ms)
    try {
      const heard = await promise
      this.heardAt = Date.now()
      return heard
    } catch (cause) {
      throw this.wasSilent ? new SilenceError() : new BrokenError(cause)
    } finally {
      clearTimeout(timer)
    }
  }
}
