// The form that sends a signal to a call. It uses the public route, so the same rules decide who may.

import { notify } from "./actions.js"
import { h } from "./dom.js"
import { checkedJson } from "./fields.js"
import { sentence } from "./format.js"
import { Failure, newKey, pathOf, post } from "./network.js"
import { VERBATIM } from "./parts.js"

let unanswered = null  // a signal that may have been stored: sending it again uses the same key

async function send(path, body) {
  const isRepeat = unanswered?.path === path && unanswered.body === body
  const { key } = unanswered = isRepeat ? unanswered : { path, body, key: newKey() }
  notify("waiting for the system", false)
  try {
    const { json } = await post(path, body, { "idempotency-key": key })
    unanswered = null
    notify(json.stored ? "The signal is stored." : "The call has already ended.", !json.stored)
  } catch (error) {
    if (!(error instanceof Failure)) throw error
    if (!error.isTransient) unanswered = null
    notify(sentence(error.message) + (error.isTransient ? " It is safe to send the signal again: it counts once." : ""), true)
  } finally {
    dispatchEvent(new Event("refresh"))
  }
}

async function submit(event, actor, seq) {
  event.preventDefault()
  const { signal, value } = event.target.elements
  const path = `${pathOf("result", actor, seq)}/signals/${encodeURIComponent(signal.value)}`
  try {
    await send(path, checkedJson("the value", value.value))
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error
    notify(error.message, true)
  }
}

/** The name is filled in with the first signal that the call waits for. */
export const signalForm = (entry, actor) =>
  h("form.signal", { "aria-label": "Send a signal", onsubmit: event => submit(event, actor, entry.seq) },
    h("label.field", h("b", "Signal"),
      h("input", { name: "signal", required: true, value: entry.wait?.signals[0], ...VERBATIM })),
    h("label.field", h("b", "Value (JSON)"), h("input", { name: "value", value: "true", ...VERBATIM })),
    h("button", "Send signal"))
