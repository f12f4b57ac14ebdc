// An actor's calls, newest first: each is one line that opens to its arguments, outcome, steps and traceback.

import { CHOICES, actionButton, choiceButtons } from "./actions.js"
import { h, redraw } from "./dom.js"
import { eventsOf } from "./events.js"
import { count, counted, duration, fromNow, sentence } from "./format.js"
import { Feed, get } from "./network.js"
import {
  argumentsOf, badge, button, card, empty, facts, isOmitted, kindTag, linkTo, linkToCall, named, pager, shortened, signature,
  time, toggle, valueBlock, valueLine,
} from "./parts.js"
import { resumeButton } from "./resuming.js"
import { signalForm } from "./signal.js"

const PAGE_ENTRIES = 50
const KEPT_MAX_ENTRIES = 5
const OLDER_POLL_MS = 3000  // An older page may need a long search for its failures.
const STUCK = ["failing", "retrying", "parked", "hung"]
const UNFINISHED = [...STUCK, "waiting", "running", "suspended"]

const isStuck = ({ status }) => STUCK.includes(status)
const holdsUp = entry => isStuck(entry) || Boolean(entry.wait)
const errorLine = error => [error.type, error.message].filter(Boolean).join(": ")
const valuesOf = ({ result, arguments: given, steps, signals }) =>
  [result, ...Object.values(given), ...steps.map(step => step.result), ...signals.map(one => one.value)]
const awaitedBy = ({ sleeps, signals, actors }) => Object.entries({ sleep: sleeps, signal: signals, actor: actors })
  .flatMap(([kind, names]) => names.map(name => [kind, name]))

const endedCalls = ({ awaited_calls: all, awaited_calls_ended: ended, status }) =>
  all > 1 && UNFINISHED.includes(status) && `${count(ended)} of ${count(all)} awaited calls have ended`

function outcomeLine(entry) {
  if (entry.result) return `→ ${valueLine(entry.result)}`
  if (entry.wait) return shortened(`waits for ${awaitedBy(entry.wait).map(pair => pair.join(" ")).join(", ")}`)
  if (entry.error && entry.status !== "succeeded") return shortened(errorLine(entry.error))
  return entry.method === null ? "" : endedCalls(entry) || entry.detail
}

function attemptsOf({ attempts, retry_ms: retryMs, running_s: runningS, status, is_stopping: isStopping }) {
  return [
    isStopping && "being stopped",
    attempts > 0 && counted(attempts, "attempt"),
    runningS !== null && `running for ${duration(runningS)}`,
    retryMs !== null && `the next is due ${fromNow(Math.max(retryMs, Date.now()))}`,
    status === "parked" && "no more until an operator acts",
    status === "done" && "handled; the outcome is no longer stored",
  ].filter(Boolean).join(" · ")
}

const stepRow = step => h("li", badge(step.status), h("b", named(step.name)),
  step.is_inherited && h("span.tag", "inherited"),
  step.continues && h("span.tag", `continues #${step.continues}`),
  step.attempts > 0 && h("span.faint",
    `${counted(step.attempts, "attempt")} · the next is due ${fromNow(Math.max(step.retry_ms, Date.now()))}`),
  step.result && h("code", `→ ${valueLine(step.result)}`), step.error && h("code.reason", step.error))

const signalRow = ({ name, value }) => h("li", h("b", named(name)), h("code", named(valueLine(value))))
const moment = ms => ms !== null && [time(ms), h("span.faint", ` · ${fromNow(ms)}`)]

const waitFacts = wait => [
  ["Waits for", h("ul.waits", awaitedBy(wait).map(([kind, name]) => h("li", `${kind} `, h("b", named(name)))))],
  ["Since", moment(wait.since_ms)],
  ["Until", moment(wait.until_ms)],
]

const callName = seq => seq === null ? "a scheduled call" : `#${seq}`

const chainTags = ({ failure, continues }) => [
  continues && h("span.tag", `continues ${callName(continues.seq)}`),
  failure?.resumed_as && h("span.tag", `resumed as #${failure.resumed_as}`),
  failure?.is_refusal && h("span.tag", "refusal"),
  failure?.is_closed && !failure.resumed_as && h("span.tag", "closed"),
]

function chainFacts({ failure, continues }, actor) {
  const linked = seq => seq === null ? callName(seq) : h("a", { href: linkToCall(actor, seq) }, callName(seq))
  return [
    ["Continues", continues && linked(continues.seq)],
    ["Outcome", continues?.outcome_of && ["It did not run, and has the outcome of ", linked(continues.outcome_of), "."]],
    ["Resumed as", failure?.resumed_as && linked(failure.resumed_as)],
    ["Not loaded", failure?.is_too_large && "Its steps are too large for this page."],
  ]
}

const summaryOf = entry => h("summary",
  h("span.seq", entry.seq === null ? "–" : `#${entry.seq}`),
  badge(entry.status),
  h("span.what",
    h("span.call", entry.method === null ? named(shortened(entry.detail)) : signature(entry),
      entry.kind !== "call" && kindTag(entry), chainTags(entry)),
    h("code.outcome", named(outcomeLine(entry)))),
  h("span.when", time(entry.at_ms), named(entry.caller)))

function buttonsOf(entry, actor) {
  const { seq, status } = entry, what = [seq === null ? "the scheduled call " : `#${seq} `, named(entry.method ?? "")]
  const hasBegun = UNFINISHED.includes(status) && !entry.may_cancel, isInterrupted = actor.status === "paused" && hasBegun
  return [
    ["failing", "retrying", "parked"].includes(status) && actionButton("retry", actor),
    status === "parked" && actor.needs_choice && choiceButtons(actor, what, seq),
    hasBegun && seq !== null && !entry.is_stopping && actionButton("stop", actor, what, { seq }),
    (isStuck(entry) || isInterrupted || status === "suspended") && actionButton("skip", actor, what, { seq }),
    entry.may_cancel && actionButton("cancel", actor, what, { seq }),
    actor.may_resume && entry.failure?.resumed_as === null &&
      [undefined, ...Object.keys(CHOICES)].map(choice => resumeButton({ ...actor, ...entry.failure, seq }, what, choice)),
  ]
}

function detailsOf(entry, actor, events, showAll) {
  const { error, steps } = entry, isUnfinished = UNFINISHED.includes(entry.status)
  const isRetry = entry.status === "retrying" && entry.retry_ms === null
  const isEarlier = isRetry || ["succeeded", "running", "suspended"].includes(entry.status)
  const errorTerm = isEarlier ? "Earlier error" : "Error"
  return h("div.details",
    facts([
      ["Progress", [attemptsOf(entry), endedCalls(entry)].filter(Boolean).join(" · ")],
      ...chainFacts(entry, actor),
      ...(entry.wait ? waitFacts(entry.wait) : []),
      ["Waiting signals", entry.signals.length > 0 && h("ol.signals", entry.signals.map(signalRow))],
      ["Caller", entry.caller && named(entry.caller)],
      ["Details", entry.detail && h("p.text", entry.detail)],
      ["Arguments", argumentsOf(entry)],
      ["Steps", steps.length > 0 && h("ol.steps", steps.map(stepRow))],
      ["Omitted", entry.steps_more > 0 && `${count(entry.steps_more)} of ${count(entry.steps_more + steps.length)} steps`],
      ["Events", events],
      ["Result", entry.result && valueBlock(entry.result)],
      [errorTerm, error && h("pre.traceback", error.traceback || errorLine(error))],
    ]),
    actor.may_operate && isUnfinished && entry.seq !== null && signalForm(entry, actor),
    h("div.buttons", actor.may_operate && buttonsOf(entry, actor), showAll && button("Show large values", showAll)))
}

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
    const changing = kept.filter(one => UNFINISHED.includes(one.status)).map(one => one.seq), next = page.handled_seq + 1
    if ((isStuck(page) || page.is_sleeping) && isBeyond(next) && !page.entries.some(holdsUp)) changing.push(next)
    const current = (await Promise.all([...new Set(changing)].map(entryAt))).filter(Boolean)
    const byKey = new Map([...kept, ...current].map(one => [one.key, one]))
    return { ...page, kept: [...byKey.values()].sort((a, b) => b.seq - a.seq) }
  }
  const feed = new Feed(load, () => route.query.before ? OLDER_POLL_MS : 1000)
  const isOpenEntry = entry => holdsUp(entry) || opened.has(entry.key)
  const events = eventsOf(actor, () => [...feed.data?.entries ?? [], ...feed.data?.kept ?? []]
    .filter(one => one.seq !== null && isOpenEntry(one))
    .map(({ seq, status }) => ({ seq, hasEnded: !UNFINISHED.includes(status) })))

  async function enlarge(entry) {
    enlarged.clear()
    enlarged.set(entry.key, await entryAt(entry.seq).catch(error => ({ problem: sentence(error.message) })))
    redraw()
  }

  function entryRow(entry, page) {
    const large = enlarged.get(entry.key), isLarge = large?.status === entry.status
    const isOpen = isOpenEntry(entry)
    const hasOmitted = valuesOf(entry).some(isOmitted) || entry.failure?.is_too_large
    const showAll = !isLarge && entry.seq !== null && hasOmitted && (() => enlarge(entry))
    const work = isLarge && entry.failure?.is_too_large && large.failure && {
      steps: large.steps, steps_more: large.steps_more, error: large.error,
      failure: { ...entry.failure, is_too_large: large.failure.is_too_large },
    }
    const values = isLarge && { arguments: large.arguments, result: large.result, signals: large.signals }
    function ontoggle(event) {
      opened[event.target.open ? "add" : "delete"](entry.key)
      events.feed.start()
      redraw()
    }
    return h("li", { key: entry.key, class: isStuck(entry) && "stuck" }, h("details", { open: isOpen, ontoggle },
      summaryOf(entry),
      isOpen && [
        detailsOf({ ...entry, ...values, ...work }, page, events.draw(entry.seq), showAll),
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
      page.failures_more && empty("Some failures are not shown. ", h("a", { href: linkTo("failures") }, "List the open ones")),
      pager({
        "Newest": page.before && linkTo("actor", actor),
        "Older": page.older !== null && linkTo("actor", { ...actor, before: page.older }),
      }))
  }
  return { feed, eventsFeed: events.feed, draw }
}
