// The first unfinished call of each actor, by class, by status and by what it waits for.

import { h } from "./dom.js"
import { count, fromNow } from "./format.js"
import { Feed, get } from "./network.js"
import { VERBATIM, actorLink, badge, empty, linkTo, loaded, named, partialNote, shortened, table, time } from "./parts.js"

const STATUSES = ["waiting", "running", "hung", "suspended", "failing", "retrying", "parked", "paused"]

function filterForm({ query }, classes) {
  function onsubmit(event) {
    event.preventDefault()
    const hash = linkTo("calls", Object.fromEntries([...new FormData(event.target)].map(([name, text]) => [name, text.trim()])))
    if (hash === location.hash) dispatchEvent(new Event("refresh"))
    else location.hash = hash
  }
  const choice = (name, label, values) => h("select", { name, "aria-label": label },
    h("option", { value: "" }, `Any ${name}`),
    values.map(value => h("option", { key: value, value, selected: value === query[name] }, value)))
  return h("form.search.filters", { role: "search", onsubmit },
    choice("class", "Class", classes.map(one => one.name)),
    choice("status", "Status", STATUSES),
    h("input", {
      name: "waits_for", type: "search", value: query.waits_for, "aria-label": "Waits for",
      placeholder: "Waits for: signal, sleep, actor, limit, or signal:NAME", ...VERBATIM,
    }),
    h("button", "Search"))
}

const sessionOf = call => `${call.class}/${call.id}`

const results = ({ calls, more }) => [
  calls.length === 0 ? empty("No unfinished call that you may read matches.") : table(calls, sessionOf, {
    "Actor": one => actorLink(sessionOf(one)),
    "Call": one => [one.seq === null ? "scheduled " : `#${one.seq} `, named(one.method ?? "")],
    "Status": one => badge(one.status),
    "Waits for": one => named(shortened(one.waits_for.join(", ")) || "–"),
    "#Stored": one => time(one.at_ms),
    "#Due": one => one.due_ms === null ? "–" : [time(one.due_ms), h("div.faint", fromNow(one.due_ms))],
    "#Queued": one => count(one.queued),
  }),
  more && empty(`These are the first ${count(calls.length)}. `, h("code", "trilogue calls --limit N"), " lists more."),
]

export function callsView(route, me) {
  const catalogue = new Feed(() => get("api/classes"), () => 5000)
  const found = new Feed(() => get("api/calls", route.query), () => 5000)
  const draw = () => [
    h("div.heading", h("h1", "Unfinished calls")),
    !me.reads_everything && partialNote("all actors and their commits"),
    h("section.card", filterForm(route, catalogue.data?.classes ?? []), loaded(found, results)),
  ]
  return { title: "Calls", feeds: [catalogue, found], draw }
}
