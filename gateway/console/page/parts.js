// The elements that several views share.

import { codeOf, h } from "./dom.js"
import { moment, sentence, size } from "./format.js"
import { indented, oneLine } from "./json.js"
import { queryOf } from "./network.js"

const SUMMARY_MAX_CHARACTERS = 160
const COLOURED_MAX_CHARACTERS = 4000
const JSON_TOKEN = /("(?:[^"\\]|\\.)*":?)/
const KINDS = { schedule: "sets a schedule", unschedule: "cancels a schedule" }
const TONES = {
  good: ["succeeded", "open", "passed", "up"],
  bad: ["failing", "retrying", "failed", "parked", "hung", "full", "silent", "not served", "not open", "no worker"],
  busy: ["running", "suspended"],
  plain: ["idle", "done", "skipped", "cancelled", "stopped"],
}

/** The attributes of an input whose text the browser must not correct. */
export const VERBATIM = { autocomplete: "off", autocapitalize: "none", spellcheck: "false" }

export const linkTo = (view, query = {}) => `#/${view}?${queryOf(query)}`.replace(/\?$/, "")
export const linkToActor = actor => linkTo("actor", { class: actor.class, id: actor.id })

/** Links to the page of the actor's timeline that begins with this call, and opens it. A scheduled call has no seq. */
export const linkToCall = (actor, seq) =>
  linkTo("actor", { class: actor.class, id: actor.id, before: seq && seq + 1, open: seq })

/** A name that a user chose. It cannot change the direction of the text around it. */
export const named = text => h("bdi", text.replace(/[\n\t]/g, codeOf))
export const time = ms => h("time", ms === null ? "–" : moment(ms))
export const empty = (...text) => h("p.empty", text)
export const warning = (...text) => h("p.warning", text)
export const button = (label, onclick, attributes) => h("button", { type: "button", onclick, ...attributes }, label)
export const shortened = text => text.length > SUMMARY_MAX_CHARACTERS ? `${text.slice(0, SUMMARY_MAX_CHARACTERS)}…` : text

export const badge = status =>
  h("span.badge", { class: Object.keys(TONES).find(tone => TONES[tone].includes(status)) ?? "wary" }, status)

export const kindTag = ({ kind }) => h("span.tag", KINDS[kind] ?? kind)

export const card = (title, extra, ...content) =>
  h("section.card", { "aria-label": title }, h("header", h("h2", title), extra), content)

export const toggle = (label, checked, change) =>
  h("label.toggle", h("input", { type: "checkbox", checked, onchange: event => change(event.target.checked) }), label)

/** Draws a feed's data, or says why there is none. */
export function loaded(feed, draw) {
  if (feed.error && !feed.error.isTransient) return h("p.error", { role: "alert" }, sentence(feed.error.message))
  return feed.data ? draw(feed.data) : empty(feed.error ? "Waiting for an answer…" : "Loading…")
}

/** `columns` maps each heading to a function that draws a row's cell. A heading that starts with "#" has numbers. */
export function table(rows, keyOf, columns) {
  const aligned = heading => ({ class: heading.startsWith("#") && "number" }), headings = Object.keys(columns)
  return h("div.table", h("table",
    h("thead", h("tr", headings.map(heading => h("th", aligned(heading), heading.replace(/^#/, ""))))),
    h("tbody", rows.map(row => h("tr", { key: keyOf(row) }, headings.map(one => h("td", aligned(one), columns[one](row))))))))
}

/** Links to other pages of a list. `links` maps each label to an address, or to nothing. */
export function pager(links) {
  const present = Object.entries(links).filter(([, href]) => href)
  return present.length > 0 && h("footer", present.map(([label, href]) => h("a", { key: label, href }, label)))
}

export function json(value) {
  const text = indented(value)
  if (text.length > COLOURED_MAX_CHARACTERS) return h("pre", text)
  const coloured = token => h(token.endsWith(":") ? "span.key" : "span.string", token)
  return h("pre", text.split(JSON_TOKEN).map((part, k) => k % 2 ? coloured(part) : part))
}

/** The API gives a value as {json}, or as {omitted_bytes} if it is too large. */
export const isOmitted = value => Boolean(value) && !("json" in value)
export const valueLine = value => isOmitted(value) ? `(${size(value.omitted_bytes)})` : shortened(oneLine(value.json))

/** A value may have megabytes, so it is printed only once. */
export const valueBlock = value =>
  value.block ??= isOmitted(value) ? h("p.faint", `${size(value.omitted_bytes)}, not shown`) : json(value.json)

export function signature(call) {
  const pairs = Object.entries(call.arguments).map(([name, value]) => `${name}=${valueLine(value)}`)
  return h("code.signature", h("b", named(call.method)), "(", named(shortened(pairs.join(", "))), ")")
}

/** A list of terms and their descriptions, without the terms that have none. */
export const facts = pairs =>
  h("dl", pairs.map(([term, description]) => description && [h("dt", term), h("dd", description)]))

export const argumentsOf = call =>
  Object.keys(call.arguments).length > 0 &&
  h("div.arguments", Object.entries(call.arguments).map(([name, value]) => [h("code", named(name)), valueBlock(value)]))
