// Stored values. The API gives each as {json}, or as {omitted_bytes} if it is too large. One that is not whole has an `href`.
//
// Whatever a page cuts has a button, which opens the whole value in a dialog.

import { $, h, render } from "./dom.js"
import { count, sentence, size } from "./format.js"
import { entriesOf, indented, oneLine, parse } from "./json.js"
import { Failure, getText } from "./network.js"
import { button, named, shortened, withCode } from "./parts.js"

const COLOURED_MAX_CHARACTERS = 4000
const SHOWN_MAX_CHARACTERS = 1_000_000
const JSON_TOKEN = /("(?:[^"\\]|\\.)*":?)/
let opened = null

export function json(value) {
  const text = indented(value)
  if (text.length > COLOURED_MAX_CHARACTERS) return h("pre", text)
  const coloured = token => h(token.endsWith(":") ? "span.key" : "span.string", token)
  return h("pre", text.split(JSON_TOKEN).map((part, k) => k % 2 ? coloured(part) : part))
}

function wholeText(text) {
  try {
    if (text.length <= SHOWN_MAX_CHARACTERS) return json(parse(text))
  } catch (error) {
    if (!(error instanceof RangeError)) throw error
    return h("pre", text)  // It is nested too deeply to indent.
  }
  const extent = `${count(SHOWN_MAX_CHARACTERS)} of ${count(text.length)} characters`
  return [h("p.warning", `These are the first ${extent}. The download has all.`), h("pre", text.slice(0, SHOWN_MAX_CHARACTERS))]
}

async function openWhole(value) {
  const dialog = $("value"), own = opened = {}
  const show = (content, href) => own === opened && render(dialog, h("form", { method: "dialog" },
    h("h2", "The whole value"),
    h("div.whole", content),
    h("div.buttons", href && h("a.button", { href, download: "value.json" }, "Download"), h("button", "Close"))))
  dialog.onclose = () => {
    if (dialog.open) return  // It has another value by now.
    opened = null
    URL.revokeObjectURL(own.href)
    render(dialog)
  }
  show(h("p.faint", "Loading…"))
  dialog.showModal()
  try {
    const text = value.href ? await getText(`api/${value.href}`) : oneLine(value.json)
    if (own === opened) show(wholeText(text), own.href = URL.createObjectURL(new Blob([text], { type: "application/json" })))
  } catch (error) {
    if (!(error instanceof Failure)) throw error
    show(h("p.error", { role: "alert" }, withCode(sentence(error.message))))
  }
}

export const wholeButton = value => button("Show all", () => openWhole(value), { class: "small" })
export const isOmitted = value => !("json" in value)
export const valueLine = value => isOmitted(value) ? `(${size(value.omitted_bytes)})` : shortened(oneLine(value.json))
const isCut = value => Boolean(value.href) || (!isOmitted(value) && valueLine(value) !== oneLine(value.json))

/** A value on one line. */
export const valueCode = (value, prefix = "") =>
  [h("code", prefix, named(valueLine(value))), isCut(value) && wholeButton(value)]

/** A value may have megabytes, so it is printed only once. */
export const valueBlock = value => value.block ??= h("div.value",
  isOmitted(value) ? h("span.faint", size(value.omitted_bytes)) : json(value.json), value.href && wholeButton(value))

const pairsOf = call => entriesOf(call.arguments).map(([name, value]) => `${name}=${valueLine(value)}`).join(", ")
export const signature = call => h("code.signature", h("b", named(call.method)), "(", named(shortened(pairsOf(call))), ")")
export const isSignatureCut = call => Object.values(call.arguments).some(isCut) || shortened(pairsOf(call)) !== pairsOf(call)

export const argumentsOf = call =>
  Object.keys(call.arguments).length > 0 &&
  h("div.arguments", entriesOf(call.arguments).map(([name, value]) => [h("code", named(name)), valueBlock(value)]))
