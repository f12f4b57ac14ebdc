// The form that calls a method of an actor.

import { h, redraw } from "./dom.js"
import { checkedJson, fieldOf } from "./fields.js"
import { sentence } from "./format.js"
import { Failure, pathOf } from "./network.js"
import { FormSender } from "./once.js"
import { empty, named, toggle, withCode } from "./parts.js"
import { json } from "./values.js"

const AGAIN = { label: "Call again", verb: "Repeat the call of", consequence: "This form has just made that call." }
const SAFE = "It is safe to send the call again: it counts once."

function bodyOf(form, fields) {
  if (form.elements.json) return checkedJson("the text", form.elements.json.value)
  const pairs = fields.map(field => [JSON.stringify(field.name), field.read(form)]).filter(([, value]) => value !== undefined)
  return `{${pairs.map(pair => pair.join(": ")).join(", ")}}`
}

/** Returns a function that draws the form for a class's description. */
export function callFormOf(actor) {
  const sender = new FormSender(AGAIN)
  let chosen = null, isRaw = false, outcome = null

  async function send(name, method, body) {
    if (method.is_read_only) sender.edited()  // Repeating it changes nothing.
    if (!await sender.allows(named(name))) return
    const answering = sender.send(pathOf("actor", actor, name), body, { prefer: "wait=5, respond-async" })
    outcome = h("p.faint", "Calling…")
    redraw()
    const answer = await answering
    outcome = answer.status === 202
      ? h("p", `The call is stored as #${answer.json.seq}. The timeline will show its outcome.`)
      : [h("p", "The call returned:"), json(answer.json)]
  }

  async function submit(event, name, method, fields) {
    event.preventDefault()
    try {
      await send(name, method, bodyOf(event.target, fields))
    } catch (error) {
      if (!(error instanceof Failure || error instanceof SyntaxError)) throw error
      outcome = h("p.error", error.isTransient ? [withCode(sentence(error.message)), " ", SAFE] : error.message)
    } finally {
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
    const names = Object.keys(described?.methods ?? {})
    if (names.length === 0) return empty("No worker has published a method of this class that you may call.")
    const name = names.includes(chosen) ? chosen : names[0], method = described.methods[name]
    const fields = Object.entries(method.parameters).map(([key, schema]) =>
      fieldOf(key, schema, method.required.includes(key), described.definitions))
    const options = names.map(one => h("option", { key: one, value: one, selected: one === name },
      one, described.methods[one].is_read_only && " (read-only)"))
    const raw = h("label.field", h("b", "Arguments"), h("textarea", { name: "json", rows: 4, spellcheck: "false" }, "{}"))
    return h("form.padded", { onsubmit: event => submit(event, name, method, fields), oninput: () => sender.edited() },
      h("label.field", h("b", "Method"), h("select", { onchange: choose }, options)),
      method.doc && h("p.faint.text", method.doc),
      method.problem ? h("p.error", `This method cannot be called with JSON. ${sentence(method.problem)}`) : [
        h("div.fields", { key: name }, isRaw && fields.length > 0 ? raw : fields.map(field => field.element)),
        h("div.buttons",
          h("button.strong", { "aria-disabled": sender.isSending && "true" }, sender.isUnanswered ? "Send again" : "Call"),
          fields.length > 0 && toggle("Write JSON", isRaw, setRaw)),
      ],
      h("div.answer", { role: "status" }, outcome))
  }
}
