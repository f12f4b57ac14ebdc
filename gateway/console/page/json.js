// Reads and prints JSON without changing any number.

const LINE_MAX_CHARACTERS = 60

/** A number whose text a double would change, such as 2^53 + 1 or 10.0. Arithmetic uses the nearest double. */
class Exact {
  constructor(text) { this.text = text }
  valueOf() { return Number(this.text) }
  toString() { return this.text }
}

export const parse = text => JSON.parse(text, (_, value, context) =>
  typeof value === "number" && context && context.source !== String(value) ? new Exact(context.source) : value)

const isScalar = value => value === null || typeof value !== "object" || value instanceof Exact

function itemsOf(value, print) {
  if (Array.isArray(value)) return ["[", value.map(print), "]"]
  return ["{", Object.entries(value).map(([key, item]) => `${JSON.stringify(key)}: ${print(item)}`), "}"]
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
