// The first page: what needs attention, and then the system's activity and parts.

import { CHOICES, actionButton, choiceButton } from "./actions.js"
import { h } from "./dom.js"
import { count, counted, duration, figure, latency, moment, sentence, size } from "./format.js"
import { Feed, get } from "./network.js"
import { badge, card, empty, linkTo, linkToActor, loaded, named, partialNote, table, warning, withCode } from "./parts.js"
import { plot } from "./plot.js"

const SNAPSHOT_AGE_MAX_MS = 20_000
const UNKNOWN = "Not known: the system has not answered yet."
const LINKED_MAX_SESSIONS = 3
const FAILURE_KINDS = ["calls_failed", "failed_calls_expiring"]
const STATUSES_OF_KINDS = {
  sessions_parked: ["parked", "retrying", "hung"], step_failing: ["failing"], call_hung: ["hung"], worker_blocked: ["hung"],
}
const RATE = { title: "Stored messages", lines: { now: "per_s" }, format: perS => `${figure(perS)}/s`, least: 2 }
const LATENCY = { title: "Latency of acks", lines: { median: "p50_s", p99: "p99_s" }, format: latency, least: 0.002 }

const heldUpLink = one =>
  h("a", { href: one.class === null ? linkTo("session", { name: one.session }) : linkToActor(one) }, named(one.session))

/** A plain handler's session has no actor's page, so its actions are here. */
function handlerButtons(one) {
  const what = ["the current event of ", named(one.session)]
  if (one.status === "paused") return actionButton("resume", one)
  return [
    one.needs_choice
      ? Object.keys(CHOICES).map(choice => choiceButton(choice, one, what, one.seq))
      : one.status !== "hung" && actionButton("retry", one),
    actionButton("skip", one, what, { seq: one.seq }),
  ]
}

function attentionRow(one) {
  const notes = [
    one.needs_choice && "needs a choice",
    `for ${duration(one.for_s)}`,
    one.attempts > 0 && counted(one.attempts, "attempt"),
    one.waiting > 0 && `${count(one.waiting)} waiting`,
  ]
  return h("li", { key: JSON.stringify([one.group, one.session]) },
    badge(one.status),
    h("div.what", heldUpLink(one), one.status !== "paused" && one.error && h("code.reason", named(one.error))),
    h("span.faint", notes.filter(Boolean).join(" · ")),
    one.class === null && one.may_operate && h("div.buttons", handlerButtons(one)))
}

function attention({ attention, attention_more: more, groups }, me) {
  const subject = me.reads_all_sessions ? "No actor" : "No actor that you may read"
  const none = groups === null ? UNKNOWN : `${subject} is failing, hung, parked or paused.`
  return card("Needs attention", attention.length > 0 && h("span.faint", count(attention.length + more)),
    attention.length > 0 ? h("ul.rows.attention", attention.map(attentionRow)) : empty(none),
    more > 0 && h("footer.faint", `${count(more)} more are not shown.`))
}

const lacksWorker = group => Object.keys(group.workers).length === 0

/** Leads to the page that has the buttons. Only a remedy that the console lacks is given as a command. */
function remedyOf({ kind, subject, sentence: text, remedy }, attention) {
  if (FAILURE_KINDS.includes(kind)) return h("a", { href: linkTo("failures") }, "open the failed calls")
  const fitting = attention.filter(one => one.group === subject && STATUSES_OF_KINDS[kind]?.includes(one.status))
  if (fitting.length === 0) return withCode(remedy)
  const mentioned = fitting.filter(one => text.includes(`'${one.session}'`))  // An app may have two problems of one kind.
  const sessions = (mentioned.length > 0 ? mentioned : fitting).slice(0, LINKED_MAX_SESSIONS)
  const advice = kind === "worker_blocked" && ". If its call does not end, pause it and restart the worker"
  return ["open ", sessions.map((one, k) => [k > 0 && ", ", heldUpLink(one)]), advice]
}

const problems = system => system.problems.length > 0 &&
  card("Problems", null, system.problems.map(one => warning(named(one.sentence), ": ", remedyOf(one, system.attention))))

const partitions = system => card("Partitions", h("span.faint", system.copies),
  table([...system.partitions].sort((a, b) => (a.state === "open") - (b.state === "open")), one => one.partition, {
    "Partition": one => one.partition,
    "State": one => badge(one.state),
    "Writer": one => one.actor ?? "none",
    "Stores": one => one.stores.join(", ") || "–",
    "#Failovers": one => one.failovers ?? "–",
  }))

const sizeIfKnown = bytes => Number.isInteger(bytes) ? size(bytes) : "–"

const lastBackup = ({ backup_age_s: ageS }) =>
  ageS !== undefined && h("span.faint", ageS === null ? "no backup yet" : `last backup ${duration(ageS)} ago`)

const stores = system => card("Stores", lastBackup(system),
  table(system.stores, one => one.name, {
    "Store": one => one.name,
    "State": one => badge(one.state),
    "#Size": one => sizeIfKnown(one.bytes),
    "#Free disk": one => sizeIfKnown(one.disk_bytes_free),
  }))

function backlog({ sessions, messages, timers = 0, exact, oldest, oldest_s: oldestS }) {
  if (!messages) return "none"
  const work = [messages > timers && counted(messages - timers, "message"), timers > 0 && counted(timers, "overdue timer")]
  return [
    `${exact ? "" : "at least "}${work.filter(Boolean).join(" and ")} in ${counted(sessions, "session")}`,
    h("div.faint", `oldest ${duration(oldestS)}`,
      oldest && [", in ", h("a", { href: linkTo("session", { name: oldest }) }, named(oldest))]),
  ]
}

function workers({ groups }) {
  if (!groups?.length) {
    const advice = ["No app has run here yet. Start one with ", h("code", "app.run()"), "."]
    return card("Workers", null, empty(groups ? advice : UNKNOWN))
  }
  return card("Workers", null,
    table(groups, one => one.group, {
      "App": one => named(one.group),
      "State": one => badge(lacksWorker(one) ? "no worker" : one.is_frozen ? "frozen" : one.has_warnings ? "warning" : "up"),
      "Workers": one => Object.entries(one.workers).map(([name, held]) =>
        h("div", named(name), h("span.faint", ` · ${counted(held.length, "partition")}`))),
      "Backlog": one => one.behind ? backlog(one.behind) : "not shown to this token",
    }),
    groups.map(one => one.warnings.map(text => warning(named(text)))))
}

const readers = system => system.readers?.length > 0 && card("Readers", null,
  table(system.readers, one => `${one.name}/${one.share}`, {
    "Reader": one => named(one.name),
    "Share": one => `${one.share} of ${one.shares}`,
    "#Lag": one => one.lag_s === null ? "unknown" : one.lag_s ? duration(one.lag_s) : "none",
  }))

const findingRow = one => h("li", badge(one.kind ? "warning" : "passed"),
  h("div.what",
    h("span", h("b", one.topic), one.where && ` (${one.where})`, one.found && `: ${one.found}`),
    one.advice && h("span.faint", withCode(sentence(one.advice)))))

function doctor(feed) {
  const checked = feed.data && h("span.faint", `the set-up, checked ${moment(feed.data.at_ms)}`)
  return card("Doctor", checked, loaded(feed, ({ findings }) => {
    const passed = findings.filter(one => !one.kind)
    return [
      h("ul.rows", findings.filter(one => one.kind).map(findingRow)),
      h("details.passed", h("summary", `${counted(passed.length, "check")} passed`), h("ul.rows", passed.map(findingRow))),
    ]
  }))
}

/** While the system is slow to answer, the gateway repeats its last snapshot. */
async function loadStatus(previous) {
  const system = await get("api/system")
  return { ...system, seenMs: system.at_ms === previous?.at_ms ? previous.seenMs : Date.now() }
}

export function systemView(_, me) {
  const status = new Feed(loadStatus, () => 2000)
  const findings = new Feed(() => get("api/doctor"), () => 60_000, { isMinor: true })
  const draw = () => [
    h("div.heading", h("h1", "System"),
      status.data && h("span.faint", named(status.data.name), ` · trilogue ${status.data.version}`)),
    !me.reads_everything && partialNote("all actors and their commits, so the problems name none"),
    loaded(status, system => [
      status.loadedMs - system.seenMs > SNAPSHOT_AGE_MAX_MS &&
        warning(`The system is slow to answer. This is its status of ${moment(system.at_ms)}.`),
      attention(system, me),
      problems(system),
      system.lacks_failures && empty("It is not known yet whether calls have failed."),
      h("div.pair", [RATE, LATENCY].map(one => plot(one, system.activity, system.at_ms))),
      h("div.pair", partitions(system), stores(system)),
      workers(system),
      readers(system),
      doctor(findings),
    ]),
  ]
  return { title: "System", feeds: [status, findings], draw }
}
