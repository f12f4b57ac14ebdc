// A session's messages, newest first.

import { h } from "./dom.js"
import { counted, size } from "./format.js"
import { entriesOf } from "./json.js"
import { Feed, get } from "./network.js"
import { badge, card, empty, kindTag, linkTo, linkToActor, loaded, named, pager, time, toggle } from "./parts.js"
import { argumentsOf, json, signature } from "./values.js"

const PAGE_MESSAGES = 50
const SHOWN_MAX_MESSAGES = 200

function bodyOf(message) {
  const { call } = message
  if (call) {
    const summary = [signature(call), kindTag(call), h("span.faint", call.detail)], all = argumentsOf(call)
    return all ? h("details", h("summary.call", summary), all) : h("div.call", summary)
  }
  if ("json" in message && !("text" in message)) return json(message.json)
  if ("base64" in message) return h("pre", h("span.tag", "base64"), " ", message.base64)
  return message.text ? h("p.text", message.text) : message.edit !== "erased" && h("p.faint", "empty")
}

/** A page with a single message has its whole body. */
function messageRow(message, name) {
  const more = h("a", { href: linkTo("session", { name, before: message.seq + 1, alone: true }) }, "Show all")
  return h("li", { key: message.seq },
    h("div.about", h("span.seq", `#${message.seq}`), h("b", named(message.sender)), time(message.sent_at_ms ?? message.at_ms),
      "sent_at_ms" in message && h("span.faint", "imported ", time(message.at_ms)),
      message.edit && badge(message.edit),
      entriesOf(message.headers).map(([header, value]) => h("span.tag", named(header), ": ", named(value)))),
    bodyOf(message),
    message.is_cut && h("p.faint", `This is a part of ${size(message.size_bytes)}. `, more))
}

export function sessionView(route) {
  const { name = "" } = route.query

  async function load(previous) {
    const { before, alone } = route.query
    const page = query => get("api/messages", { session: name, limit: PAGE_MESSAGES, ...query })
    const after = !before && !previous?.before && previous?.messages.at(-1)?.seq
    if (!after) return { ...await page(alone ? { before, limit: 1 } : { before }), before }
    const news = await page({ after })
    if ((news.messages.at(-1)?.seq ?? after) !== news.last_seq) return page()  // Following has fallen behind.
    const messages = [...previous.messages, ...news.messages].filter(one => one.seq >= news.first_seq)
    return { ...news, messages: messages.slice(-SHOWN_MAX_MESSAGES) }
  }
  const feed = new Feed(load, () => route.query.before ? Infinity : 1000)

  function messages({ messages, first_seq: first, last_seq: last, before }) {
    const oldest = messages[0]?.seq, rows = [...messages].reverse().map(one => messageRow(one, name))
    const none = last === 0 ? "This session has no messages yet." : "These messages are no longer stored."
    return card("Messages", !before && toggle("Follow", feed.isLive, isOn => feed.setLive(isOn)),
      rows.length > 0 ? h("ol.rows.messages", rows) : empty(none),
      pager({
        "Newest": before && linkTo("session", { name }),
        "Older": oldest > first && linkTo("session", { name, before: oldest }),
      }))
  }

  function draw() {
    const { data } = feed
    return [
      h("div.heading", h("h1", h("a.crumb", { href: linkTo("sessions") }, "Sessions"), " / ", named(name)),
        data?.messages.length > 0 && h("span.faint", counted(data.last_seq - data.first_seq + 1, "message")),
        data?.class && h("div.buttons", h("a.button", { href: linkToActor(data) }, "Open the actor"))),
      loaded(feed, messages),
    ]
  }
  return { title: name, feeds: [feed], draw }
}
