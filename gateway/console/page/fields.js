// Chooses the input for a parameter from its JSON Schema, and converts what was typed to JSON. The gateway checks the schema.

import { h } from "./dom.js"
import { entriesOf, oneLine } from "./json.js"
import { VERBATIM, named } from "./parts.js"

const NUMBER = "-?(0|[1-9][0-9]*)(\\.[0-9]+)?([eE][+\\-]?[0-9]+)?"

/** Returns `text` if it is JSON. It is sent as it is, so that its numbers keep all their digits. */
export function checkedJson(name, text) {
  try {
    JSON.parse(text)
  } catch (error) {
    throw new SyntaxError(`${name} is not valid JSON: ${error.message}`)
  }
  return text
}

/** Follows references, and unwraps `X | None`. */
function resolved(schema, definitions, depth = 0) {
  const others = schema.anyOf?.filter(one => one.type !== "null")
  const inner = schema.$ref ? definitions[schema.$ref.replace("#/$defs/", "")] : others?.length === 1 && others[0]
  if (!inner || depth > 8) return schema
  const { $ref, anyOf, ...own } = schema
  return resolved({ ...inner, ...own, isNullable: schema.isNullable || anyOf?.length > 1 }, definitions, depth + 1)
}

const membersOf = schema => entriesOf(schema["x-trilogue-members"] ?? {})

function kindOf(name, schema) {
  const choices = schema.enum ?? ("const" in schema ? [schema.const] : schema.type === "boolean" && [true, false])
  const quoted = text => JSON.stringify(text), number = { encode: text => text.trim() }
  if (choices) return { hint: schema.type === "boolean" ? "boolean" : "choice", choices, encode: text => text }
  if (schema["x-trilogue-scalar"]?.type === "decimal") {
    return { hint: "decimal", input: { inputmode: "decimal" }, encode: text => quoted(text.trim()) }
  }
  const flags = membersOf(schema).map(([member, value]) => `${member} = ${value}`).join(", ")
  const hint = flags ? `a sum of ${flags}` : "integer"
  if (schema.type === "integer") return { hint, input: { pattern: " *-?(0|[1-9][0-9]*) *" }, ...number }
  if (schema.type === "number") return { hint: "number", input: { pattern: ` *${NUMBER} *` }, ...number }
  if (schema.format === "date-time") {
    const input = { type: "datetime-local", step: 1, max: "9999-12-31T23:59:59" }
    return { hint: "local time, sent as UTC", input, encode: text => quoted(new Date(text).toISOString()) }
  }
  if (schema.format === "date") return { hint: "date", input: { type: "date" }, encode: quoted }
  if (schema.type === "string") return { hint: schema.format ?? "text", input: {}, encode: quoted, mayBeEmpty: true }
  const keys = Object.keys(schema.properties ?? {})
  const example = schema.type === "array" ? "[…]" : keys.length > 0 && `{${keys.map(key => `${quoted(key)}: …`).join(", ")}}`
  return { hint: "JSON", example, encode: text => checkedJson(name, text) }
}

/** Returns a parameter's `element`, and `read`, which gives its JSON in a form, or undefined if its default applies. */
export function fieldOf(name, declared, isRequired, definitions) {
  const schema = resolved(declared, definitions), kind = kindOf(name, schema)
  const labels = new Map(membersOf(schema).map(([member, value]) => [oneLine(value), `${member} (${oneLine(value)})`]))
  const withName = text => labels.get(text) ?? text
  const shown = value => typeof value === "string" ? value : withName(oneLine(value))
  const byDefault = "default" in schema ? `default: ${withName(oneLine(schema.default))}` : "default"
  const fallback = isRequired ? schema.isNullable && "null" : byDefault
  const common = { name: `argument ${name}`, required: !fallback && !kind.mayBeEmpty }
  const typed = { ...common, ...VERBATIM, placeholder: fallback || kind.example }
  const options = kind.choices?.map(choice => h("option", { value: oneLine(choice) }, shown(choice)))
  const control = options ? h("select", common, h("option", { value: "" }, fallback || "Choose…"), options)
    : kind.input ? h("input", { ...typed, ...kind.input }) : h("textarea", { ...typed, rows: 2 })

  function read(form) {
    const text = form.elements[common.name].value
    if (text === "" && fallback) return isRequired ? "null" : undefined
    return kind.encode(text)
  }
  const hint = h("span.faint", ` ${kind.hint}`, !isRequired && ", optional")
  const help = declared.description && h("span.faint", declared.description)
  return { name, read, element: h("label.field", { key: name }, h("span", h("b", named(name)), hint), control, help) }
}
