// The call events of the open entries of a timeline. Each poll reads only what has been stored since the last one.

import { h } from "./dom.js"
import { count } from "./format.js"
import { Feed, get } from "./network.js"
import { named } from "./parts.js"
import { valueCode } from "./values.js"

const SHOWN_MAX_EVENTS = 200
const NONE = { events: [], omitted: 0, after: null, hasMore: false, isComplete: false }

function withPage(known, page) {
  const discarded = new Set(page.discards)
  const events = [...known.events, ...page.events].filter(one => !discarded.has(one.position))
  const omitted = known.omitted + page.omitted + Math.max(0, events.length - SHOWN_MAX_EVENTS)
  return { events: events.slice(-SHOWN_MAX_EVENTS), omitted, after: page.after, hasMore: page.has_more }
}

const eventRow = one => h("li", { key: one.position }, one.step && h("b", named(one.step)), valueCode(one.value))

/** `wanted` returns the entries whose events are shown, each as its `seq` and whether it `hasEnded`. */
export function eventsOf(actor, wanted) {
  async function next({ seq, hasEnded }, known = NONE) {
    if (known.isComplete) return [seq, known]
    const page = await get("api/events", { ...actor, seq, after: known.after })
    return [seq, { ...withPage(known, page), isComplete: hasEnded && !page.has_more }]
  }
  const load = async previous => new Map(await Promise.all(wanted().map(one => next(one, previous?.get(one.seq)))))
  const feed = new Feed(load, () => [...feed.data?.values() ?? []].some(one => one.hasMore) ? 50 : 500, { isMinor: true })

  function draw(seq) {
    const { events, omitted } = feed.data?.get(seq) ?? NONE
    return events.length > 0 && [
      omitted > 0 && h("p.faint", `Up to ${count(omitted)} earlier events are not shown.`),
      h("ol.events", events.map(eventRow)),
    ]
  }
  return { feed, draw }
}
