// The elements that several views share.

import { codeOf, h } from "./dom.js"
import { moment, sentence } from "./format.js"
import { queryOf } from "./network.js"

const SUMMARY_MAX_CHARACTERS = 160
const PHONE_MAX_COLUMNS = 3
const KINDS = { schedule: "sets a schedule", unschedule: "cancels a schedule" }
const TONES = {
  good: ["succeeded", "open", "passed", "up"],
  bad: ["failing", "retrying", "failed", "parked", "hung", "full", "silent", "not served", "not open", "no worker", "frozen"],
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

/** Links to an actor by its session, which is CLASS/ID, and to one of its calls if `seq` is known. */
export function actorLink(session, seq, text = session) {
  const [, name, id] = session.match(/^([^/]*)\/?(.*)$/s), actor = { class: name, id }
  return h("a", { href: seq ? linkToCall(actor, seq) : linkToActor(actor) }, named(text))
}

/** Says that a list may lack what the token may not read. */
export const partialNote = lacking => h("p.partial", h("b", "Partial view. "), `This token may not read ${lacking}.`)

/** A name that a user chose. It cannot change the direction of the text around it. */
export const named = text => h("bdi", text.replace(/[\n\t]/g, codeOf))
export const withCode = text => text.split("`").map((part, k) => k % 2 ? h("code", part) : part)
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
  if (feed.error && !feed.error.isTransient) return h("p.error", { role: "alert" }, withCode(sentence(feed.error.message)))
  return feed.data ? draw(feed.data) : empty(feed.error ? "Waiting for an answer…" : "Loading…")
}

/**
 * `columns` maps each heading to a function that draws a row's cell. A heading that starts with "#" has numbers. On a phone, a
 * table with many columns becomes a list, in which each cell has its own label.
 */
export function table(rows, keyOf, columns) {
  const headings = Object.keys(columns), labelOf = heading => heading.replace(/^#/, "")
  const cell = (tag, heading, content) =>
    h(tag, { class: heading.startsWith("#") && "number", "data-label": labelOf(heading) }, content)
  return h("div.table", h("table", { class: headings.length > PHONE_MAX_COLUMNS && "stacked" },
    h("thead", h("tr", headings.map(heading => cell("th", heading, labelOf(heading))))),
    h("tbody", rows.map(row => h("tr", { key: keyOf(row) }, headings.map(one => cell("td", one, columns[one](row))))))))
}

/** Links to other pages of a list. `links` maps each label to an address, or to nothing. */
export function pager(links) {
  const present = Object.entries(links).filter(([, href]) => href)
  return present.length > 0 && h("footer", present.map(([label, href]) => h("a", { key: label, href }, label)))
}

/** A list of terms and their descriptions, without the terms that have none. */
export const facts = pairs =>
  h("dl", pairs.map(([term, description]) => description && [h("dt", term), h("dd", description)]))
