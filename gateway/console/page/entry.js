// One call of a timeline: a line that opens to its arguments, outcome, steps and traceback.

import { CHOICES, actionButton, choiceButton } from "./actions.js"
import { h } from "./dom.js"
import { count, counted, duration, fromNow, sentence } from "./format.js"
import { actorLink, badge, facts, kindTag, linkToCall, named, shortened, time } from "./parts.js"
import { resumeButton } from "./resuming.js"
import { signalForm } from "./signal.js"
import { argumentsOf, signature, valueBlock, valueCode, valueLine } from "./values.js"

const STUCK = ["failing", "retrying", "parked", "hung"]
const UNFINISHED = [...STUCK, "waiting", "running", "suspended"]

export const isStuck = ({ status }) => STUCK.includes(status)
export const isUnfinished = ({ status }) => UNFINISHED.includes(status)
const errorLine = error => [error.type, error.message].filter(Boolean).join(": ")
const awaitedBy = ({ sleeps, signals, actors }) => Object.entries({ sleep: sleeps, signal: signals, actor: actors })
  .flatMap(([kind, names]) => names.map(name => [kind, name]))

const endedCalls = ({ awaited_calls: all, awaited_calls_ended: ended, status }) =>
  all > 1 && UNFINISHED.includes(status) && `${count(ended)} of ${count(all)} awaited calls have ended`

function outcomeLine(entry) {
  if (entry.result) return `→ ${valueLine(entry.result)}`
  if (entry.wait) return shortened(`waits for ${awaitedBy(entry.wait).map(pair => pair.join(" ")).join(", ")}`)
  if (entry.obstacle) return shortened(entry.obstacle.reason)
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

const stepRow = step => h("li", badge(step.status),
  h("b", step.session ? actorLink(step.session, step.seq, step.name) : named(step.name)),
  step.is_inherited && h("span.tag", "inherited"),
  step.continues && h("span.tag", `continues #${step.continues}`),
  step.attempts > 0 && h("span.faint",
    `${counted(step.attempts, "attempt")} · the next is due ${fromNow(Math.max(step.retry_ms, Date.now()))}`),
  step.status === "done" && !step.error && h("span.faint", "no outcome is recorded"),
  step.status === "succeeded" && step.session && !step.result && h("span.faint", "its own page has any result"),
  step.result && valueCode(step.result, "→ "), step.error && h("code.reason", step.error))

const signalRow = ({ name, value }) => h("li", h("b", named(name)), valueCode(value))
const waitRow = ([kind, name]) => h("li", `${kind} `, h("b", kind === "actor" ? actorLink(name) : named(name)))
const moment = ms => ms !== null && [time(ms), h("span.faint", ` · ${fromNow(ms)}`)]

const waitFacts = wait => [
  ["Waits for", h("ul.waits", awaitedBy(wait).map(waitRow))],
  ["Since", moment(wait.since_ms)],
  ["Until", moment(wait.until_ms)],
]

const callName = seq => seq === null ? "a scheduled call" : `#${seq}`

const chainTags = ({ failure, continues }) => [
  continues && h("span.tag", `continues ${callName(continues.seq)}`),
  continues?.outcome_of && h("span.tag", `did not run: outcome of #${continues.outcome_of}`),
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
  ]
}

export const summaryOf = entry => h("summary",
  h("span.seq", entry.seq === null ? "–" : `#${entry.seq}`),
  badge(entry.status),
  h("span.what",
    h("span.call", entry.method === null ? named(shortened(entry.detail)) : signature(entry),
      entry.kind !== "call" && kindTag(entry), chainTags(entry)),
    h("code.outcome", named(outcomeLine(entry)))),
  h("span.when", time(entry.at_ms), named(entry.caller)))

const nameOf = ({ seq, method }) => [seq === null ? "the scheduled call " : `#${seq} `, named(method ?? "")]

function buttonsOf(entry, actor) {
  const { seq, status, obstacle } = entry, what = nameOf(entry)
  const hasBegun = isUnfinished(entry) && !entry.may_cancel, isInterrupted = actor.status === "paused" && hasBegun
  const mayRetry = ["failing", "retrying", "parked"].includes(status) && !(status === "parked" && actor.needs_choice)
  return [
    mayRetry && actionButton("retry", actor, what, {}, !obstacle),
    hasBegun && seq !== null && !entry.is_stopping && actionButton("stop", actor, what, { seq }),
    (isStuck(entry) || isInterrupted || status === "suspended") && actionButton("skip", actor, what, { seq }),
    entry.may_cancel && actionButton("cancel", actor, what, { seq }),
    actor.may_resume && entry.failure?.resumed_as === null &&
      [undefined, ...Object.keys(CHOICES)].map(choice => resumeButton({ ...actor, ...entry.failure, seq }, what, choice)),
  ]
}

/** Why a call holds up its actor, and what an operator can do. This precedes all its other details. */
function remediesOf(entry, actor) {
  const { obstacle, error } = entry, reason = obstacle ? sentence(obstacle.reason) : error && errorLine(error)
  const need = obstacle && (obstacle.choices.length > 0 ? "It needs a choice. " : "It needs other code. ")
  const choiceRow = choice => h("li", { key: choice },
    choiceButton(choice, actor, nameOf(entry), entry.seq), h("span.faint", CHOICES[choice].consequence))
  return h("div.remedies",
    reason && h("p.text", h("b", need), reason),
    actor.may_operate && obstacle?.choices.length > 0 && h("ul.choices", obstacle.choices.map(choiceRow)),
    obstacle?.awaits_code && h("p.faint", "Deploying a fix or a rollback continues it without any action here."),
    actor.may_operate && h("div.buttons", buttonsOf(entry, actor)))
}

/** `events` has the call's events, and `more` the button that loads its steps, if either exists. */
export function detailsOf(entry, actor, events, more) {
  const { error, steps } = entry, isRetry = entry.status === "retrying" && entry.retry_ms === null
  const isEarlier = isRetry || ["succeeded", "running", "suspended"].includes(entry.status)
  const traceback = error && h("pre.traceback", error.traceback || errorLine(error))
  const errorBlock = entry.obstacle ? h("details", h("summary.faint", "Traceback"), traceback) : traceback
  return h("div.details",
    isStuck(entry) && remediesOf(entry, actor),
    entry.notes.map(note => h("p.note", sentence(note))),
    facts([
      ["Progress", [attemptsOf(entry), endedCalls(entry)].filter(Boolean).join(" · ")],
      ...chainFacts(entry, actor),
      ...(entry.wait ? waitFacts(entry.wait) : []),
      ["Waiting signals", entry.signals.length > 0 && h("ol.signals", entry.signals.map(signalRow))],
      ["Caller", entry.caller && named(entry.caller)],
      ["Details", entry.detail && h("p.text", entry.detail)],
      ["Arguments", argumentsOf(entry)],
      ["Steps", steps.length > 0 && h("ol.steps", steps.map(stepRow))],
      ["Events", events],
      ["Result", entry.result && valueBlock(entry.result)],
      [isEarlier ? "Earlier error" : "Error", errorBlock],
    ]),
    actor.may_operate && isUnfinished(entry) && entry.seq !== null && signalForm(entry, actor),
    h("div.buttons", actor.may_operate && !isStuck(entry) && buttonsOf(entry, actor), more))
}
