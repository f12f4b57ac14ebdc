// Reads and prints JSON without changing any number, or the order of any keys.

const LINE_MAX_CHARACTERS = 60
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[^\s"[\]{},:]+/g
const storedEntries = new WeakMap()  // An object lists the keys that look like integers first, and sorted.

/** A number whose text a double would change, such as 2^53 + 1 or 10.0. Arithmetic uses the nearest double. */
class Exact {
  constructor(text) { this.text = text }
  valueOf() { return Number(this.text) }
  toString() { return this.text }
}

function scalarOf(token) {
  const value = JSON.parse(token)
  return typeof value === "number" && token !== String(value) ? new Exact(token) : value
}

function objectOf(items) {
  const entries = Array.from({ length: items.length / 2 }, (_, k) => items.slice(2 * k, 2 * k + 2))
  const object = Object.fromEntries(entries)
  storedEntries.set(object, entries)
  return object
}

/** Throws a `SyntaxError` like `JSON.parse`. */
export function parse(text) {
  JSON.parse(text)
  const open = [[]]
  for (const [token] of text.matchAll(TOKEN)) {
    if (token === "[" || token === "{") {
      open.push([])
    } else {
      const value = token === "]" ? open.pop() : token === "}" ? objectOf(open.pop()) : scalarOf(token)
      open.at(-1).push(value)
    }
  }
  return open[0][0]
}

/** Like `Object.entries`, in the order of the parsed text. */
export const entriesOf = object => storedEntries.get(object) ?? Object.entries(object)

const isScalar = value => value === null || typeof value !== "object" || value instanceof Exact

function itemsOf(value, print) {
  if (Array.isArray(value)) return ["[", value.map(print), "]"]
  return ["{", entriesOf(value).map(([key, item]) => `${JSON.stringify(key)}: ${print(item)}`), "}"]
}

export function oneLine(value) {
  if (isScalar(value)) return value instanceof Exact ? value.text : JSON.stringify(value)
  const [open, items, close] = itemsOf(value, oneLine)
  return open + items.join(", ") + close
}

/** Prints a value with one item a line, except for the collections that are short. */
export function indented(value, indent = "") {
  if (isScalar(value)) return oneLine(value)
  const [open, items, close] = itemsOf(value, item => indented(item, `${indent}  `)), line = items.join(", ")
  if (line.length + indent.length <= LINE_MAX_CHARACTERS && !line.includes("\n")) return open + line + close
  return `${open}\n${items.map(item => `${indent}  ${item}`).join(",\n")}\n${indent}${close}`
}
