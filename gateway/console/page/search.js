// The paged searches for actors and for sessions. An actor is the session CLASS/ID, so both use the same listing.

import { h } from "./dom.js"
import { count, counted, fromNow } from "./format.js"
import { Feed, get, queryOf } from "./network.js"
import { VERBATIM, badge, card, empty, linkTo, linkToActor, loaded, named, pager, partialNote, table, time, warning } from "./parts.js"

const PAGE_SESSIONS = 50
const QUERY_CHARACTERS_MAX = 4000  // Proxies refuse long addresses.
const OTHER_CLASSES_MAX = 20
const reach = me => !me.reads_all_sessions && partialNote("all sessions and actors")
const literal = text => text.replace(/[[?]/g, "[$&]")

/** Lists the sessions below `prefix()` that match the address's `q`. A pattern needs a scan, so it is not polled. */
function listing(route, prefix, more = () => ({})) {
  const isPattern = () => Boolean(route.query.q?.includes("*"))
  return new Feed(async () => {
    const { q = "", after } = route.query, start = await prefix()
    if (start === null) return { sessions: [], next: null }
    const filter = isPattern() ? { prefix: start, pattern: literal(start + q) } : { prefix: start + q }
    const page = { start, ...await get("../v1/sessions", { ...filter, after, limit: PAGE_SESSIONS }) }
    return { ...page, ...await more(page) }
  }, () => isPattern() ? Infinity : 3000)
}

/** Removes the spaces and the quotes that come with a name that is copied from a sentence. */
const cleaned = text => text.trim().replace(/^'(.+)'$/s, "$1")

/** Returns the query for what was typed. It may name an actor as the console does, with its class. */
function actorQuery(text, chosen, classes) {
  const [, name, id] = text.match(/^([^/]*?)\s*\/\s*(.*)$/s) ?? []
  return classes.some(one => one.name === name) ? { class: name, q: id } : { class: chosen, q: text }
}

const hasAny = prefix => get("../v1/sessions", { prefix, limit: 1 }).then(page => page.sessions.length > 0, () => false)

/** What was typed is taken literally if a name below `start` begins like that. */
function searchForm(route, label, start = "", queryFor = q => ({ q })) {
  async function onsubmit(event) {
    event.preventDefault()
    const typed = event.target.elements.q.value, meant = queryFor(cleaned(typed))
    const isLiteral = meant.q !== typed && await hasAny(start + typed)
    const hash = linkTo(route.view, isLiteral ? { class: route.query.class, q: typed } : meant)
    if (hash === location.hash) dispatchEvent(new Event("refresh"))
    else location.hash = hash
  }
  return h("form.search", { role: "search", onsubmit },
    h("input", {
      name: "q", type: "search", value: route.query.q, "aria-label": label,
      placeholder: `${label} or *pattern*`, ...VERBATIM,
    }),
    h("button", "Search"))
}

const results = (route, { sessions, next }, heading, link) => [
  sessions.length > 0 && table(sessions, one => one.session, {
    [heading]: link,
    "#Messages": one => count(one.last_seq - one.first_seq + 1),
    "#Last message": one => one.at === null ? "–" : [time(one.at), h("span.faint.wide", ` · ${fromNow(one.at)}`)],
  }),
  pager({
    "First page": route.query.after && linkTo(route.view, { ...route.query, after: null }),
    "Next page": next && linkTo(route.view, { ...route.query, after: next }),
  }),
]

export function sessionsView(route, me) {
  const found = listing(route, () => "")
  const link = one => h("a", { href: linkTo("session", { name: one.session }) }, named(one.session))
  const none = () => route.query.q || route.query.after
    ? empty("No session that you may read matches.")
    : empty("There is no session that you may read. Start one with ", h("code", "trilogue send SESSION TEXT"), ".")
  const draw = () => [
    h("div.heading", h("h1", "Sessions")),
    reach(me),
    h("section.card", searchForm(route, "Session name"),
      loaded(found, page => [page.sessions.length === 0 && none(), results(route, page, "Session", link)])),
  ]
  return { title: "Sessions", feeds: [found], draw }
}

function classList(classes, chosen, q) {
  return card("Classes", null, h("ul.classes", classes.map(one => h("li", { key: one.name },
    h("a", { href: linkTo("actors", { class: one.name, q }), "aria-current": one.name === chosen && "true" },
      h("b", named(one.name)),
      h("span.faint", named(one.group), ` · ${counted(Object.keys(one.methods).length, "method")}`))))))
}

/** Finds the parked, paused and failing actors of a page. The list is shown even if that fails. */
async function marksOf({ start, sessions }) {
  const batches = []
  for (const id of sessions.map(one => one.session.slice(start.length)).filter(Boolean)) {
    if (!batches.length || queryOf({ id: batches.at(-1) }).length > QUERY_CHARACTERS_MAX) batches.push([])
    batches.at(-1).push(id)
  }
  const found = await Promise.allSettled(batches.map(id => get("api/marks", { class: start.slice(0, -1), id })))
  return { marks: Object.assign({}, ...found.map(one => one.value?.marks)), lacksMarks: found.some(one => !one.value) }
}

/** Finds the other classes that have such an id, if the chosen one has none. */
async function elsewhere({ q, after }, { start, sessions }, classes) {
  const others = q && !q.includes("*") && !after && sessions.length === 0 ? classes.filter(one => `${one.name}/` !== start) : []
  const names = others.slice(0, OTHER_CLASSES_MAX).map(one => one.name)
  const found = await Promise.all(names.map(name => hasAny(`${name}/${q}`)))
  return { elsewhere: names.filter((_, k) => found[k]) }
}

function actorsOf(route, name, page) {
  const { q, after } = route.query, idOf = one => one.session.slice(page.start.length)
  const link = id => h("a", { href: linkToActor({ class: name, id }) }, named(id))
  const none = q && !q.includes("*")
    ? empty("No id of this class that you may read starts with this text. To make a new actor's first call, open ", link(q), ".")
    : empty(q || after ? "No id that you may read matches." : "This class has no actor that you may read.")
  const marked = one => [link(idOf(one)), page.marks[one.session] && [" ", badge(page.marks[one.session])]]
  return [
    page.elsewhere.length > 0 && empty("It is found in ", page.elsewhere.map((other, k) =>
      [k > 0 && ", ", h("a", { href: linkTo("actors", { class: other, q }) }, named(other))]), "."),
    page.sessions.length === 0 && none,
    page.lacksMarks && warning("It is not known which of these actors need attention."),
    results(route, page, "Id", marked),
  ]
}

export function actorsView(route, me) {
  const catalogue = new Feed(() => get("api/classes"), () => 5000)
  const chosenOf = ({ classes }) => route.query.class ?? classes[0]?.name
  const found = listing(route, async () => {
    const name = route.query.class ?? chosenOf(catalogue.data?.classes.length ? catalogue.data : await get("api/classes"))
    return name === undefined ? null : `${name}/`
  }, async page => {
    const { classes } = catalogue.data ?? await get("api/classes")
    return { ...await marksOf(page), ...await elsewhere(route.query, page, classes) }
  })
  function drawClasses({ classes }) {
    const name = chosenOf({ classes }), doc = classes.find(one => one.name === name)?.doc
    if (name === undefined) {
      return h("section.card", empty("There is no actor class that you may read. Classes appear once their app runs, as with ",
        h("code", "trilogue dev MODULE:APP"), ". See also the ", h("a", { href: linkTo("sessions") }, "sessions"), "."))
    }
    return h("div.browser", classList(classes, name, route.query.q),
      h("section.card", { "aria-label": "Actors of the class" },
        h("header", h("h2", named(name)), doc && h("span.faint", doc.split("\n")[0])),
        searchForm(route, "Actor id", `${name}/`, text => actorQuery(text, route.query.class, classes)),
        loaded(found, page => page.start ? actorsOf(route, name, page) : empty("Loading…"))))
  }
  const draw = () => [h("div.heading", h("h1", "Actors")), reach(me), loaded(catalogue, drawClasses)]
  return { title: "Actors", feeds: [catalogue, found], draw }
}
