// The form that sends a signal to a call. It uses the public route, so the same rules decide who may.

import { notify } from "./actions.js"
import { h } from "./dom.js"
import { checkedJson } from "./fields.js"
import { sentence } from "./format.js"
import { Failure, pathOf } from "./network.js"
import { FormSender } from "./once.js"
import { VERBATIM, named } from "./parts.js"

const AGAIN = { label: "Send another", verb: "Send another signal", consequence: "This form has just sent one to that call." }
const NOT_STORED = "Not stored: the call has already ended, or this name is already answered or has timed out."
const senders = new WeakMap()

const senderOf = form => senders.get(form) ?? senders.set(form, new FormSender(AGAIN)).get(form)

async function submit(event, sender, actor, seq) {
  event.preventDefault()
  const { signal, value } = event.target.elements
  const path = `${pathOf("result", actor, seq)}/signals/${encodeURIComponent(signal.value)}`
  try {
    const body = checkedJson("the value", value.value)
    if (!await sender.allows(named(signal.value))) return
    notify("waiting for the system", false)
    const { json } = await sender.send(path, body)
    notify(json.stored ? "The signal is stored." : NOT_STORED, !json.stored)
  } catch (error) {
    if (!(error instanceof Failure || error instanceof SyntaxError)) throw error
    notify(sentence(error.message) + (error.isTransient ? " It is safe to send the signal again: it counts once." : ""), true)
  } finally {
    dispatchEvent(new Event("refresh"))
  }
}

/** The name is filled in with the first signal that the call waits for. */
export function signalForm(entry, actor) {
  const onsubmit = event => submit(event, senderOf(event.currentTarget), actor, entry.seq)
  return h("form.signal", { "aria-label": "Send a signal", onsubmit, oninput: event => senderOf(event.currentTarget).edited() },
    h("label.field", h("b", "Signal"),
      h("input", { name: "signal", required: true, value: entry.wait?.signals[0], ...VERBATIM })),
    h("label.field", h("b", "Value (JSON)"), h("input", { name: "value", value: "true", ...VERBATIM })),
    h("button", "Send signal"))
}
