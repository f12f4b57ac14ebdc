// A session's messages, newest first.

import { h } from "./dom.js"
import { count, size } from "./format.js"
import { Feed, get } from "./network.js"
import { argumentsOf, card, empty, json, linkTo, linkToActor, loaded, named, pager, signature, time, toggle } from "./parts.js"

const PAGE_MESSAGES = 50
const SHOWN_MAX_MESSAGES = 200

function bodyOf(message) {
  const { call } = message
  if (call) {
    const kind = h("span.tag", call.kind), summary = [call.method !== null && signature(call), kind, h("span.faint", call.detail)]
    const all = argumentsOf(call)
    return all ? h("details", h("summary.call", summary), all) : h("div.call", summary)
  }
  if ("json" in message) return json(message.json)
  if ("base64" in message) return h("pre", h("span.tag", "base64"), " ", message.base64)
  return message.text ? h("p.text", message.text) : h("p.faint", "empty")
}

const messageRow = message => h("li", { key: message.seq },
  h("div.about", h("span.seq", `#${message.seq}`), h("b", named(message.sender)), time(message.at_ms),
    Object.entries(message.headers).map(([name, value]) => h("span.tag", named(name), ": ", named(value)))),
  bodyOf(message),
  message.is_cut && h("p.faint", `This is the start of ${size(message.size_bytes)}.`))

export function sessionView(route) {
  const { name = "" } = route.query
  let follows = true

  async function load(previous) {
    const { before } = route.query, page = query => get("api/messages", { session: name, limit: PAGE_MESSAGES, ...query })
    const after = !before && !previous?.before && previous?.messages.at(-1)?.seq
    if (!after) return { ...await page({ before }), before }
    const news = await page({ after })
    if ((news.messages.at(-1)?.seq ?? after) !== news.last_seq) return page()  // Following has fallen behind.
    const messages = [...previous.messages, ...news.messages].filter(one => one.seq >= news.first_seq)
    return { ...news, messages: messages.slice(-SHOWN_MAX_MESSAGES) }
  }
  const feed = new Feed(load, () => follows && !route.query.before ? 1000 : Infinity)

  function follow(isOn) {
    follows = isOn
    if (isOn) feed.start()
    else feed.stop()
  }

  function messages({ messages, first_seq: first, last_seq: last, before }) {
    const oldest = messages[0]?.seq
    const none = last === 0 ? "This session has no messages yet. They appear here as they arrive." : "These messages are no longer stored."
    return card("Messages", !before && toggle("Follow", follows, follow),
      messages.length > 0 ? h("ol.rows.messages", messages.toReversed().map(messageRow)) : empty(none),
      pager({ "Newest": before && linkTo("session", { name }), "Older": oldest > first && linkTo("session", { name, before: oldest }) }))
  }

  function draw() {
    const { data } = feed
    return [
      h("div.heading", h("h1", h("a.crumb", { href: linkTo("sessions") }, "Sessions"), " / ", named(name)),
        data?.last_seq >= data?.first_seq && data.last_seq > 0 && h("span.faint", `seqs ${count(data.first_seq)} to ${count(data.last_seq)}`),
        data?.class && h("div.buttons", h("a.button", { href: linkToActor(data) }, "Open the actor"))),
      loaded(feed, messages),
    ]
  }
  return { title: name, feeds: [feed], draw }
}
