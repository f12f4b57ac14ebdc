// What the client needs of its runtime, beyond the syntax of ES2022.

/** @type {Record<string, () => unknown>} */
const FEATURES = {
  "fetch": () => fetch,
  "AbortController": () => new AbortController().signal.addEventListener,
  "URL": () => new URL("../c", "http://host.invalid/a/b/").pathname === "/a/c",
  "TextEncoder": () => new TextEncoder(),
  "TextDecoder": () => new TextDecoder().decode(new Uint8Array([65]), { stream: true }),
  "atob": () => atob,
  "btoa": () => btoa,
  "crypto.getRandomValues": () => crypto.getRandomValues,
  "Array.prototype.at": () => Array.prototype.at,
  "String.prototype.replaceAll": () => String.prototype.replaceAll,
  "Promise.allSettled": () => Promise.allSettled,
}

/** Throws an error that names all missing features. */
export function checkFeatures() {
  const missing = Object.keys(FEATURES).filter(name => {
    try {
      return !FEATURES[name]()
    } catch {
      return true
    }
  })
  if (missing.length) throw new TypeError(`This browser or runtime lacks ${missing.join(", ")}: update it, or add polyfills.`)
}
