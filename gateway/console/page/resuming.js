// Resumes failed calls: one, or those of a kind that were counted for the confirmation. Repeating either is safe.

import { CHOICES, confirmed, notify } from "./actions.js"
import { count, counted, sentence } from "./format.js"
import { Failure, get, post } from "./network.js"
import { button, linkTo, linkToActor } from "./parts.js"

const BATCH_CALLS = 100
const underWay = new Set()

/** Sends the calls in their order, and adds the result of each to `results`. */
async function send(calls, options, results) {
  for (let at = 0; at < calls.length; at += BATCH_CALLS) {
    notify(`resuming: ${count(at)} of ${counted(calls.length, "call")} so far. Keep this tab open`, false, { stays: true })
    const { json } = await post("api/resume", JSON.stringify({ calls: calls.slice(at, at + BATCH_CALLS), ...options }))
    results.push(...json.results)
  }
}

function report(results) {
  const problems = results.filter(one => one.problem), [first] = results
  if (results.length === 1) return notify(first.problem ?? `the call is resumed as #${first.seq}`, problems.length > 0)
  const rest = problems.length > 0 ? `, and ${count(problems.length)} could not be. For example, ${problems[0].problem}` : ""
  notify(`${count(results.length - problems.length)} of ${counted(results.length, "call")} are resumed${rest}`, rest !== "")
}

/** `choose` returns the confirmed calls, or none. */
async function resume(key, choose, options = {}, onResumed = _ => {}) {
  if (underWay.has(key)) return
  underWay.add(key)
  const results = []
  try {
    const calls = await choose()
    await send(calls, options, results)
    if (calls.length > 0) report(results)
    if (results[0]?.seq) onResumed(results[0].seq)
  } catch (error) {
    if (!(error instanceof Failure)) throw error
    const done = results.filter(one => one.seq).length, progress = done > 0 ? ` At least ${count(done)} are resumed.` : ""
    notify(`${sentence(error.message)}${progress}${error.isTransient ? " It is safe to resume again." : ""}`, true)
  } finally {
    underWay.delete(key)
    dispatchEvent(new Event("refresh"))
  }
}

const ask = (label, what, more = "") => confirmed({
  label, verb: "Resume", consequence: `A resumed call runs under the present code, without repeating its finished steps.${more}`,
}, what)

/** Returns the button that resumes one call, with a key of `CHOICES` or plainly. `what` names it in the confirmation. */
export function resumeButton({ class: name, id, seq, failed_us: failedUs, is_closed: isClosed }, what, choice) {
  const call = { class: name, id, seq, failed_us: failedUs }, label = CHOICES[choice]?.label ?? "Resume call"
  const subject = [isClosed && "the closed call ", what]
  const choose = async () => await (choice ? confirmed(CHOICES[choice], subject) : ask(label, subject)) ? [call] : []
  function follow(open) {  // A page of older calls would never show the new one.
    const { hash } = location
    if (hash.startsWith(`${linkToActor(call)}&before=`)) location.hash = linkTo("actor", { class: name, id, open })
  }
  return button(label, () => resume(JSON.stringify(call), choose, { choice, include_closed: isClosed }, follow))
}

/** Returns the button that resumes the kind that `query` selects. */
export function resumeAllButton(query, what) {
  async function choose() {
    const { hash } = location
    notify("counting the calls", false, { stays: true })
    const { calls, closed, has_more: hasMore } = await get("api/selection", query)
    notify(calls.length === 0 && "no call of this kind is left that you may resume", false)
    if (calls.length === 0 || hash !== location.hash) return []
    const number = counted(calls.length, "call"), more = hasMore ? " Further calls of this kind stay listed." : ""
    const leftOut = closed > 0 ? ` This leaves out ${counted(closed, "closed call")}.` : ""
    return await ask(`Resume ${number}`, [`${number} with `, what], more + leftOut) ? calls : []
  }
  return button("Resume all", () => resume(JSON.stringify(query), choose))
}
