// An actor's page: its status, timeline, state and schedules, and the form that calls it.

import { actionButton } from "./actions.js"
import { callFormOf } from "./call.js"
import { h } from "./dom.js"
import { count, counted, fromNow, sentence, size } from "./format.js"
import { Feed, get, queryOf } from "./network.js"
import { badge, button, card, empty, linkTo, loaded, named, partialNote, time, warning } from "./parts.js"
import { timelineOf } from "./timeline.js"
import { argumentsOf, isOmitted, isSignatureCut, signature, valueBlock, wholeButton } from "./values.js"

const scheduleName = one =>
  ["the schedule ", one.name !== null && [named(one.name), " "], "of ", signature(one), ", which is due at ", time(one.due_ms)]

const scheduleRow = (one, actor) => h("li", { key: one.key },
  h("div.what",
    h("span.call", signature(one), one.name !== null && h("span.tag", named(one.name))),
    isSignatureCut(one) && h("details", h("summary.faint", "Arguments"), argumentsOf(one)),
    h("span", `due ${fromNow(one.due_ms)}`, h("span.faint", " · ", time(one.due_ms))),
    h("span.faint", one.rhythm, one.caller !== null && [" · set by ", named(one.caller)])),
  actor.may_operate && actionButton("unschedule", actor, scheduleName(one), { key: one.key }))

const schedules = actor => card("Schedules", null,
  actor.schedules.length === 0 && empty("Nothing is scheduled."),
  h("ul.rows.schedules", actor.schedules.map(one => scheduleRow(one, actor))),
  actor.schedules_more > 0 && h("footer.faint", `${count(actor.schedules_more)} more are due later.`))

/** The state is fetched when the timeline reports a new version. A large one is fetched only on request, and then kept. */
function stateOf(actor, timeline) {
  let wantsLarge = false
  const feed = new Feed(async previous => {
    const { has_internals: mayRead, state_version: wanted } = timeline.data ?? {}, large = wantsLarge || null
    if (!mayRead || (!large && previous && (previous.large || previous.wanted === wanted))) return previous
    const state = await get("api/state", { ...actor, large })
    wantsLarge = false
    return { ...state, wanted, large }
  }, () => feed.data || timeline.data ? 500 : 100, { isMinor: true })

  function loadLarge() {
    wantsLarge = true
    feed.start()
  }

  function content({ state, abridged, is_whole: isWhole, large, wanted }) {
    if (state === null) return empty("No call has stored a state yet.")
    const isOutdated = (large || feed.error) && wanted !== timeline.data.state_version
    return h("div.padded",
      isOmitted(state) ? h("p.faint", large ? "This state is very large." : "This state is large.") : valueBlock(state),
      abridged && h("p.faint", "Long collections show only their last items."),
      isOutdated && h("p.faint", "The state has changed since."),
      h("div.buttons",
        (isOutdated || (isOmitted(state) && !large)) && button("Load the state", loadLarge),
        !isWhole && wholeButton({ href: `state?${queryOf({ ...actor, whole: true })}` })))
  }
  const stored = () => feed.data?.state && h("span.faint", `${size(feed.data.size_bytes)} stored`)
  const draw = () => card("State", stored(), loaded(feed, content))
  return { feed, draw }
}

function heading(actor, data) {
  const waiting = data && data.last_seq - data.handled_seq
  return h("div.heading",
    h("h1", h("a.crumb", { href: linkTo("actors", { class: actor.class }) }, named(actor.class)), " / ", named(actor.id)),
    data && [
      h("span", { id: "status" }, badge(data.status)),
      h("span.faint", "app ", named(data.group), waiting > 0 && ` · ${counted(waiting, "call")} not finished`),
      h("div.buttons",
        // Without an entry that is parked, the timeline has no button for it.
        data.may_operate && data.status === "parked" && data.reason && [
          actionButton("retry", data),
          actionButton("skip", data, ["what holds up the actor (", named(data.reason), ")"], { seq: data.handled_seq + 1 }),
        ],
        data.may_operate && data.status !== "parked" && actionButton(data.status === "paused" ? "resume" : "pause", data),
        h("a.button", { href: linkTo("session", { name: data.session }) }, "Messages")),
    ])
}

export function actorView(route) {
  const actor = { class: route.query.class ?? "", id: route.query.id ?? "" }
  const timeline = timelineOf(route), state = stateOf(actor, timeline.feed), callForm = callFormOf(actor)
  const catalogue = new Feed(() => get("api/classes"), () => 5000, { isMinor: true })
  const draw = () => [
    heading(actor, timeline.feed.data),
    loaded(timeline.feed, data => [
      !data.has_internals && partialNote("scheduled calls, steps and kept failures"),
      data.reason && warning(sentence(data.reason)),
      data.has_worker === false &&
        warning("No worker of the app ", named(data.group), " is running. Calls are stored, and wait for one."),
      h("div.actor", timeline.draw(data), h("div.side",
        data.has_internals ? [state.draw(), schedules(data)] : card("State", null,
          empty("States, schedules, steps and tracebacks also need the right to read the prefix ",
            h("code", `$trilogue/commits/${data.group}/`), ". It shows only actors that the token may read.")),
        data.may_resume && card("Call a method", null,
          loaded(catalogue, ({ classes }) => callForm(classes.find(one => one.name === actor.class)))))),
    ]),
  ]
  return { title: `${actor.class}/${actor.id}`, feeds: [timeline.feed, timeline.eventsFeed, state.feed, catalogue], draw }
}
