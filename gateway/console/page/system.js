// The first page: what needs attention, and then the system's activity and parts.

import { actionButton } from "./actions.js"
import { h } from "./dom.js"
import { count, counted, duration, figure, latency, moment, sentence, size } from "./format.js"
import { Feed, get } from "./network.js"
import { badge, card, empty, linkTo, linkToActor, loaded, named, table, warning } from "./parts.js"
import { plot } from "./plot.js"

const SNAPSHOT_AGE_MAX_MS = 20_000
const UNKNOWN = "Not known: the system has not answered yet."
const RATE = { title: "Stored messages", lines: { now: "per_s" }, format: perS => `${figure(perS)}/s`, least: 2 }
const LATENCY = { title: "Latency of acks", lines: { median: "p50_s", p99: "p99_s" }, format: latency, least: 0.002 }

function attentionRow(one) {
  const notes = [
    `for ${duration(one.for_s)}`,
    one.attempts > 0 && counted(one.attempts, "attempt"),
    one.waiting > 0 && `${count(one.waiting)} waiting`,
  ]
  const href = one.class === null ? linkTo("session", { name: one.session }) : linkToActor(one)
  return h("li", { key: JSON.stringify([one.group, one.session]) },
    badge(one.status),
    h("div.what", h("a", { href }, named(one.session)), one.status !== "paused" && one.error && h("code.reason", named(one.error))),
    h("span.faint", notes.filter(Boolean).join(" · ")),
    // A plain handler's session has no actor's page, so its actions are here.
    one.class === null && one.may_operate && h("div.buttons",
      one.status === "paused" ? actionButton("resume", one) : [
        one.status !== "hung" && actionButton("retry", one),
        actionButton("skip", one, ["the current event of ", named(one.session)], { seq: one.seq }),
      ]))
}

function attention({ attention, attention_more: more, groups }) {
  const none = groups === null ? UNKNOWN : "No actor is failing, hung, parked or paused."
  return card("Needs attention", attention.length > 0 && h("span.faint", count(attention.length + more)),
    attention.length > 0 ? h("ul.rows.attention", attention.map(attentionRow)) : empty(none),
    more > 0 && h("footer.faint", `${count(more)} more are not shown.`))
}

const lacksWorker = group => Object.keys(group.workers).length === 0

const withCode = text => text.split("`").map((part, k) => k % 2 ? h("code", part) : part)

const problems = system => system.problems.length > 0 &&
  card("Problems", null, system.problems.map(one => warning(named(one.sentence), ": ", withCode(one.remedy))))

/** A state may be a whole sentence, which is also among the problems. */
const stateBadge = (state, otherwise) => badge(state.match(/^\w+(?=$|:)/)?.[0] ?? otherwise)

const partitions = system => card("Partitions", h("span.faint", system.copies),
  table([...system.partitions].sort((a, b) => (a.state === "open") - (b.state === "open")), one => one.partition, {
    "Partition": one => one.partition,
    "State": one => stateBadge(one.state, "not served"),
    "Writer": one => one.actor ?? "none",
    "Stores": one => one.stores.join(", ") || "–",
    "#Failovers": one => one.failovers ?? "–",
  }))

const sizeIfKnown = bytes => Number.isInteger(bytes) ? size(bytes) : "–"

function lastBackup({ last_backup: backup }) {
  if (backup === undefined) return null
  return h("span.faint", backup === null ? "no backup yet" : `last backup ${duration(backup.age_s)} ago`)
}

const stores = system => card("Stores", lastBackup(system),
  table([...system.silent_stores.map(name => ({ name, state: "silent" })), ...system.stores], one => one.name, {
    "Store": one => one.name,
    "State": one => one.full ? badge("full") : stateBadge(one.state, "not open"),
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
      "State": one => badge(lacksWorker(one) ? "no worker" : one.warnings.length ? "warning" : "up"),
      "Workers": one => Object.entries(one.workers).map(([name, held]) =>
        h("div", named(name), h("span.faint", ` · ${counted(held.length, "partition")}`))),
      "Backlog": one => backlog(one.behind),
    }),
    groups.map(one => one.warnings.map(text => warning(named(one.group), ": ", text))))
}

const findingRow = one => h("li", badge(one.kind ? "warning" : "passed"),
  h("div.what",
    h("span", h("b", one.topic), one.where && ` (${one.where})`, `: ${one.found}`),
    one.advice && h("span.faint", withCode(sentence(one.advice)))))

function doctor(feed) {
  return card("Doctor", feed.data && h("span.faint", `checked ${moment(feed.data.at_ms)}`), loaded(feed, ({ findings }) => {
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

export function systemView() {
  const status = new Feed(loadStatus, () => 2000)
  const findings = new Feed(() => get("api/doctor"), () => 60_000, { isMinor: true })
  const draw = () => [
    h("div.heading", h("h1", "System"),
      status.data && h("span.faint", named(status.data.name), ` · trilogue ${status.data.version}`)),
    loaded(status, system => [
      status.loadedMs - system.seenMs > SNAPSHOT_AGE_MAX_MS &&
        warning(`The system is slow to answer. This is its status of ${moment(system.at_ms)}.`),
      attention(system),
      problems(system),
      h("div.pair", [RATE, LATENCY].map(one => plot(one, system.activity, system.at_ms))),
      h("div.pair", partitions(system), stores(system)),
      workers(system),
      doctor(findings),
    ]),
  ]
  return { title: "System", feeds: [status, findings], draw }
}
