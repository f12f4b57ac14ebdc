// The form that calls a method of an actor.

import { h, redraw } from "./dom.js"
import { checkedJson, fieldOf } from "./fields.js"
import { sentence } from "./format.js"
import { Failure, newKey, pathOf, post } from "./network.js"
import { empty, json, toggle } from "./parts.js"

function bodyOf(form, fields) {
  if (form.elements.json) return checkedJson("the text", form.elements.json.value)
  const pairs = fields.map(field => [JSON.stringify(field.name), field.read(form)]).filter(([, value]) => value !== undefined)
  return `{${pairs.map(pair => pair.join(": ")).join(", ")}}`
}

/** Returns a function that draws the form for a class's description. A member of a gateway cannot call internal methods. */
export function callFormOf(actor, isMember) {
  let chosen = null, isRaw = false, isSending = false, outcome = null
  let unanswered = null  // a call that may have been stored: sending it again uses the same key

  async function send(method, body) {
    const isRepeat = unanswered?.method === method && unanswered.body === body
    const call = unanswered = isRepeat ? unanswered : { method, body, key: newKey() }
    try {
      const headers = { "idempotency-key": call.key, prefer: "wait=5, respond-async" }
      const answer = await post(pathOf("actor", actor, method), body, headers)
      unanswered = null
      if (answer.status === 202) return h("p", `The call is stored as #${answer.json.seq}. The timeline will show its outcome.`)
      return [h("p", "The call returned:"), json(answer.json)]
    } catch (error) {
      if (!(error instanceof Failure)) throw error
      if (!error.isTransient) unanswered = null
      return h("p.error", error.message, error.isTransient && ". It is safe to send the call again: it counts once.")
    }
  }

  async function submit(event, method, fields) {
    event.preventDefault()
    if (isSending) return
    try {
      const body = bodyOf(event.target, fields)
      isSending = true
      outcome = h("p.faint", "Calling…")
      redraw()
      outcome = await send(method, body)
    } catch (error) {
      if (!(error instanceof SyntaxError)) throw error
      outcome = h("p.error", error.message)
    } finally {
      isSending = false
      redraw()
      dispatchEvent(new Event("refresh"))
    }
  }

  function choose(event) {
    chosen = event.target.value
    outcome = null
    redraw()
  }

  function setRaw(isOn) {
    isRaw = isOn
    redraw()
  }

  return described => {
    const names = Object.keys(described?.methods ?? {}).filter(name => !(isMember && described.methods[name].is_internal))
    if (names.length === 0) return empty("No worker has published a method of this class that you may call.")
    const name = names.includes(chosen) ? chosen : names[0], method = described.methods[name]
    const fields = Object.entries(method.parameters).map(([key, schema]) =>
      fieldOf(key, schema, method.required.includes(key), described.definitions))
    const options = names.map(one => h("option", { key: one, value: one, selected: one === name },
      one, described.methods[one].is_read_only && " (read-only)"))
    const raw = h("label.field", h("b", "Arguments"), h("textarea", { name: "json", rows: 4, spellcheck: "false" }, "{}"))
    return h("form.padded", { onsubmit: event => submit(event, name, fields) },
      h("label.field", h("b", "Method"), h("select", { onchange: choose }, options)),
      method.doc && h("p.faint.text", method.doc),
      method.problem ? h("p.error", `This method cannot be called with JSON. ${sentence(method.problem)}`) : [
        h("div.fields", { key: name }, isRaw && fields.length > 0 ? raw : fields.map(field => field.element)),
        h("div.buttons",
          h("button.strong", { "aria-disabled": isSending && "true" }, unanswered && !isSending ? "Send again" : "Call"),
          fields.length > 0 && toggle("Write JSON", isRaw, setRaw)),
      ],
      h("div.answer", { role: "status" }, outcome))
  }
}
