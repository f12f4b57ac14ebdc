// An operator's actions: their buttons, the confirmation of those that cannot be undone, and the notice of the outcome.

import { $, h, render } from "./dom.js"
import { sentence } from "./format.js"
import { Failure, post } from "./network.js"
import { button, withCode } from "./parts.js"

const NOTICE_MS = 6000
/** The two choices for a call whose recorded past may no longer hold. */
export const CHOICES = {
  anyway: {
    label: "Go on anyway",
    verb: "Go on with",
    consequence: "It goes on from its recorded work, even if that has been undone or was based on other values.",
  },
  afresh: {
    label: "Start afresh",
    verb: "Restart",
    consequence: "Its children are stopped. It runs from its first line under a new key, and repeats its finished steps.",
  },
}
const ACTIONS = {
  retry: { label: "Retry now" },
  pause: { label: "Pause" },
  resume: { label: "Unpause" },
  skip: { label: "Skip", verb: "Skip", consequence: "The actor continues without it. Its finished steps keep their effects." },
  cancel: { label: "Cancel call", verb: "Cancel", consequence: "It will never run, and its caller gets an error." },
  stop: {
    label: "Stop call",
    verb: "Stop",
    consequence: "Its caller gets an error. Its method may compensate, if the present code can continue the call.",
  },
  unschedule: { label: "Cancel schedule", verb: "Cancel", consequence: "It makes no further calls, unless it is set again." },
}
const underWay = new Set()
let noticeTimer

/** Shows a notice, or removes it if there is no text. An error stays until it is dismissed. */
export function notify(text, isError, { stays = false } = {}) {
  const dismiss = () => render($("notice"))
  clearTimeout(noticeTimer)
  render($("notice"),
    text && h(isError ? "p.error" : "p", h("span", withCode(sentence(text))), isError && button("Dismiss", dismiss)))
  if (!isError && !stays) noticeTimer = setTimeout(dismiss, NOTICE_MS)
}

export function confirmed({ label, verb, consequence }, what) {
  const dialog = $("confirm")
  render($("question"), `${verb} `, what, "?")
  render($("consequence"), consequence, " This cannot be undone.")
  render($("proceed"), label)
  dialog.returnValue = "no"
  dialog.showModal()
  return new Promise(resolve => dialog.onclose = () => resolve(dialog.returnValue === "yes"))
}

async function perform(order, what) {
  const action = CHOICES[order.choice] ?? ACTIONS[order.action], body = JSON.stringify(order)
  if (underWay.has(body) || (action.consequence && !await confirmed(action, what))) return
  underWay.add(body)
  notify("waiting for the system", false)
  try {
    const { json } = await post("api/action", body)
    notify(json.detail, !json.changed)
  } catch (error) {
    if (!(error instanceof Failure)) throw error
    notify(sentence(error.message) + (error.isTransient ? " The action may still take effect." : ""), true)
  } finally {
    underWay.delete(body)
    dispatchEvent(new Event("refresh"))
  }
}

/** Returns the button of an action on `target`, a session of a group. `what` names the object in the confirmation. */
export const actionButton = (action, { session, group }, what, fields, isStrong = action === "retry") =>
  button(ACTIONS[action].label, () => perform({ action, session, group, ...fields }, what), {
    key: action === "resume" ? "pause" : action,  // The two replace each other, and keep the focus.
    class: isStrong && "strong",
  })

/** Returns the button of a key of `CHOICES` for the parked call `seq`, which is null if it is scheduled. */
export const choiceButton = (choice, { session, group }, what, seq) =>
  button(CHOICES[choice].label, () => perform({ action: "retry", session, group, seq, choice }, what), { key: choice })
