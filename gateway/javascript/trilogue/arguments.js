// Checks of the user's arguments, so that a mistake fails at the call, and not later in the outbox.

/**
 * Returns a name that can be one segment of a URL's path.
 * @param {unknown} name @param {string} what
 */
export function checkName(name, what = "a room's name") {
  if (typeof name !== "string" || !name) throw new TypeError(`${what} must be a string that is not empty`)
  if (name === "." || name === "..") throw new TypeError(`${what} cannot be "${name}", because URLs drop that`)
  if (/\p{Surrogate}/u.test(name)) throw new TypeError(`${what} has half of a surrogate pair`)
  return name
}

/** @param {unknown} number @param {string} what @param {number} least */
export function checkWhole(number, what, least) {
  if (typeof number === "number" && Number.isSafeInteger(number) && number >= least) return number
  throw new TypeError(`${what} must be a whole number from ${least}`)
}

/**
 * Returns a copy of a value as JSON has it. Refuses what `JSON.stringify` would turn into null or `{}`.
 * @param {unknown} value
 */
export function checkJson(value) {
  const text = JSON.stringify(value, (_, part) => {
    if (typeof part === "number" && !Number.isFinite(part)) throw new TypeError(`${part} is not a JSON value`)
    if (part instanceof Map || part instanceof Set || part instanceof Promise) {
      throw new TypeError(`a ${part.constructor.name} is not a JSON value`)
    }
    return part
  })
  if (text === undefined) throw new TypeError(`a value of type ${typeof value} is not a JSON value`)
  return JSON.parse(text)
}

/**
 * Returns the gateway's root, ending in a slash.
 * @param {string | URL} url
 */
export function checkUrl(url) {
  const advice = `url must be the gateway's address, such as "http://127.0.0.1:4437", not ${JSON.stringify(url)}`
  let root
  try {
    root = new URL(url, globalThis.location?.href)
  } catch (cause) {
    throw new TypeError(advice, { cause })
  }
  if (url === undefined || !["http:", "https:"].includes(root.protocol)) throw new TypeError(advice)
  return new URL(root.origin + root.pathname.replace(/\/?$/, "/"))
}

/**
 * Returns an object of options that has no other names than these.
 * @template {object} Options @param {Options} options @param {string[]} names
 */
export function checkOptions(options, names) {
  if (typeof options !== "object" || !options) throw new TypeError(`the options must be an object: { ${names.join(", ")} }`)
  const unknown = Object.keys(options).find(name => !names.includes(name))
  if (unknown) throw new TypeError(`there is no option "${unknown}": use ${names.join(", ")}`)
  return options
}
