// The form that sends a signal to a call.

import { perform } from "./actions.js"
import { h } from "./dom.js"
import { checkedJson } from "./fields.js"
import { newKey } from "./network.js"
import { VERBATIM } from "./parts.js"

let unanswered = null  // a signal that may have been stored: sending it again uses the same key

async function submit(event, { session, group }, seq) {
  event.preventDefault()
  const { signal, value } = event.target.elements
  try {
    checkedJson("The value", value.value)
  } catch (error) {
    value.setCustomValidity(error.message)
    value.reportValidity()
    return
  }
  const order = { action: "signal", session, group, seq, name: signal.value, value: value.value }, text = JSON.stringify(order)
  const { key } = unanswered = unanswered?.text === text ? unanswered : { text, key: newKey() }
  if (await perform({ ...order, key }) && unanswered?.key === key) unanswered = null
}

/** The name is filled in with the first signal that the call waits for. */
export const signalForm = (entry, actor) =>
  h("form.signal", { "aria-label": "Send a signal", onsubmit: event => submit(event, actor, entry.seq) },
    h("label.field", h("b", "Signal"),
      h("input", { name: "signal", required: true, maxlength: 255, value: entry.wait?.signals[0], ...VERBATIM })),
    h("label.field", h("b", "Value (JSON)"),
      h("input", { name: "value", value: "true", oninput: event => event.target.setCustomValidity(""), ...VERBATIM })),
    h("button", "Send signal"))
