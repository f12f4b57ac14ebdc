// An actor's calls, newest first: which of them are loaded, kept and open.

import { h, redraw } from "./dom.js"
import { detailsOf, isStuck, isUnfinished, summaryOf } from "./entry.js"
import { eventsOf } from "./events.js"
import { sentence } from "./format.js"
import { Feed, get } from "./network.js"
import { button, card, empty, linkTo, pager, toggle } from "./parts.js"

const PAGE_ENTRIES = 50
const KEPT_MAX_ENTRIES = 5
const OLDER_POLL_MS = 3000  // An older page may need a long search for its failures.

const holdsUp = entry => isStuck(entry) || Boolean(entry.wait)

/** Returns the feeds of the actor that `route` names, and a function that draws its timeline. */
export function timelineOf(route) {
  const actor = { class: route.query.class, id: route.query.id }
  const opened = new Set(), enlarged = new Map()  // by the keys of entries
  const entryAt = async seq =>
    (await get("api/timeline", { ...actor, before: seq + 1, limit: 1 })).entries.find(one => one.seq === seq)
  let firstKey = null, linkedKey = null

  /** Besides its page, this keeps the call that holds up the actor, and open entries that newer ones have pushed out. */
  async function load(previous) {
    const { before } = route.query, page = await get("api/timeline", { ...actor, before, limit: PAGE_ENTRIES })
    if (before || page.older === null) return { ...page, before, kept: [] }
    const isBeyond = seq => seq !== null && seq < page.older && !page.entries.some(one => one.seq === seq)
    const shown = previous && !previous.before ? [...previous.entries, ...previous.kept] : []
    const kept = shown.filter(one => opened.has(one.key) && isBeyond(one.seq)).slice(0, KEPT_MAX_ENTRIES)
    const changing = kept.filter(isUnfinished).map(one => one.seq), next = page.handled_seq + 1
    if ((isStuck(page) || page.is_sleeping) && isBeyond(next) && !page.entries.some(holdsUp)) changing.push(next)
    const current = (await Promise.all([...new Set(changing)].map(entryAt))).filter(Boolean)
    const byKey = new Map([...kept, ...current].map(one => [one.key, one]))
    return { ...page, kept: [...byKey.values()].sort((a, b) => b.seq - a.seq) }
  }
  const feed = new Feed(load, () => route.query.before ? OLDER_POLL_MS : 1000)
  const isOpenEntry = entry => holdsUp(entry) || opened.has(entry.key)
  const events = eventsOf(actor, () => [...feed.data?.entries ?? [], ...feed.data?.kept ?? []]
    .filter(one => one.seq !== null && isOpenEntry(one))
    .map(one => ({ seq: one.seq, hasEnded: !isUnfinished(one) })))

  async function enlarge(entry) {
    enlarged.clear()
    enlarged.set(entry.key, await entryAt(entry.seq).catch(error => ({ problem: sentence(error.message) })))
    redraw()
  }

  function entryRow(entry, page) {
    const large = enlarged.get(entry.key), isLarge = large?.status === entry.status
    const isOpen = isOpenEntry(entry)
    const more = !isLarge && entry.seq !== null && entry.failure?.is_too_large && button("Load its steps", () => enlarge(entry))
    const work = isLarge && { steps: large.steps, error: large.error, notes: large.notes }
    function ontoggle(event) {
      opened[event.target.open ? "add" : "delete"](entry.key)
      events.feed.start()
      redraw()
    }
    return h("li", { key: entry.key, class: isStuck(entry) && "stuck" }, h("details", { open: isOpen, ontoggle },
      summaryOf(entry),
      isOpen && [
        detailsOf({ ...entry, ...work }, page, events.draw(entry.seq), more),
        large?.problem && h("p.error", large.problem),
      ]))
  }

  function draw(page) {
    if (route.query.open && route.query.open !== linkedKey) opened.add(route.query.open)
    linkedKey = route.query.open
    // The call that holds up the actor comes first, however many wait behind it. It stays there to show its outcome.
    const all = [...page.entries, ...page.kept]
    firstKey = all.find(holdsUp)?.key ?? (opened.has(firstKey) ? firstKey : null)
    const rows = [...all].sort((a, b) => (b.key === firstKey) - (a.key === firstKey)).map(one => entryRow(one, page))
    const none = page.last_seq === 0 ? "This actor has had no calls yet." : "These calls are no longer stored."
    return card("Timeline", toggle("Live", feed.isLive, isOn => [feed, events.feed].forEach(one => one.setLive(isOn))),
      rows.length > 0 ? h("ol.rows.timeline", rows) : empty(none),
      rows.length > 0 && page.older === null && page.first_seq > 1 &&
        empty(`The messages of the calls before #${page.first_seq} are deleted.`),
      page.failures_more && empty("Some failures are not shown. ", h("a", { href: linkTo("failures") }, "List the open ones")),
      pager({
        "Newest": page.before && linkTo("actor", actor),
        "Older": page.older !== null && linkTo("actor", { ...actor, before: page.older }),
      }))
  }
  return { feed, eventsFeed: events.feed, draw }
}
