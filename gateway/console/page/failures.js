// The failed calls that can be resumed: first their kinds, and then the calls of one kind.

import { h } from "./dom.js"
import { count, counted } from "./format.js"
import { Feed, get } from "./network.js"
import { badge, card, empty, linkTo, linkToCall, loaded, named, partialNote, shortened, time } from "./parts.js"
import { resumeAllButton, resumeButton } from "./resuming.js"

const POLL_MS = 5000
const POLL_MS_PER_CALL = 3  // Counting reads every failure, so many are counted less often.

const queryOf = kind => ({ class: kind.class, method: kind.method, error_type: kind.error_type })
const nameOf = kind => [named(kind.error_type), " in ", named(`${kind.class}.${kind.method}`)]
const countOf = kind => [
  kind.count > 0 && `${kind.has_more ? "over " : ""}${counted(kind.count, "call")}`,
  kind.closed > 0 && `${count(kind.closed)} closed`,
].filter(Boolean).join(" and ")
const errorOf = ({ error }) => error && h("code.outcome", named(shortened(error)))
const resumeAll = kind => kind.may_resume && resumeAllButton(queryOf(kind), nameOf(kind))
const reach = me => !me.reads_everything && partialNote("all actors and their commits")
const pollMs = kinds => POLL_MS + POLL_MS_PER_CALL * kinds.reduce((sum, one) => sum + one.count + one.closed, 0)

const kindRow = kind => h("li", { key: JSON.stringify(queryOf(kind)) },
  h("div.what", h("a", { href: linkTo("failure", queryOf(kind)) }, nameOf(kind)), errorOf(kind)),
  h("b.number", countOf(kind)),
  h("span.faint", "last at ", time(kind.last_ms)),
  resumeAll(kind))

function kindCards({ kinds, kinds_more: more }, me) {
  const none = me.reads_everything ? "No call has an open error." : "No actor that you may read has an open error, unless you may not read its commits."
  const open = kinds.filter(one => one.count > 0), closed = kinds.filter(one => one.count === 0)
  const errors = open.filter(one => !one.is_refusal), refusals = open.filter(one => one.is_refusal)
  return [
    card("Errors", null,
      errors.length > 0 ? h("ul.rows.failures", errors.map(kindRow)) : empty(none)),
    refusals.length > 0 && card("Refusals", h("span.faint", "errors that were meant for the caller"),
      h("ul.rows.failures", refusals.map(kindRow))),
    closed.length > 0 && card("Closed", h("span.faint", "cancelled, stopped, or handled by their parents"),
      h("ul.rows.failures", closed.map(kindRow))),
    more > 0 && empty(`${counted(more, "further kind")} did not fit on this page.`),
  ]
}

export function failuresView(_, me) {
  const feed = new Feed(() => get("api/failures"), () => pollMs(feed.data?.kinds ?? []))
  const draw = () => [
    h("div.heading", h("h1", "Failed calls"), h("span.faint", "until they are resumed or expire")),
    reach(me),
    loaded(feed, found => kindCards(found, me)),
  ]
  return { title: "Failures", feeds: [feed], draw }
}

function callRow(call, method) {
  const name = [named(`${call.class}/${call.id}`), call.seq === null ? " (scheduled)" : ` #${call.seq}`]
  return h("li", { key: JSON.stringify([call.id, call.seq, call.failed_us]) },
    h("div.what", h("a", { href: linkToCall(call, call.seq) }, name, call.is_closed && h("span.tag", "closed")), errorOf(call)),
    h("span.when", time(call.failed_us / 1000), named(call.sender)),
    call.may_resume && resumeButton(call, [named(method), " of ", name]))
}

const callsCard = ({ kind, calls }) => card("Calls", kind && h("span.faint", countOf(kind)),
  !kind && empty("No open failure that you may read is of this kind."),
  h("ul.rows.failures", calls.map(one => callRow(one, kind.method))),
  kind?.count + kind?.closed > calls.length && h("footer.faint", `These are the newest ${count(calls.length)}.`))

export function failureView(route, me) {
  const query = { class: "", method: "", error_type: "", ...route.query }
  const feed = new Feed(() => get("api/failure", queryOf(query)), () => pollMs(feed.data?.kind ? [feed.data.kind] : []))
  function draw() {
    const kind = feed.data?.kind
    return [
      h("div.heading", h("h1", h("a.crumb", { href: linkTo("failures") }, "Failed calls"), " / ", nameOf(query)),
        kind && [kind.is_refusal && badge("refusal"), h("div.buttons", resumeAll(kind))]),
      reach(me),
      loaded(feed, callsCard),
    ]
  }
  return { title: query.error_type, feeds: [feed], draw }
}
