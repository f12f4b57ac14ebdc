// Renders sessions and messages as elements. Text from other members is only ever inserted as text nodes.

import { me } from "./network.js"

const GROUP_GAP_MAX_MS = 5 * 60_000
const NEWS_MAX_MESSAGES = 5
const HUES = [25, 65, 140, 190, 240, 280, 320, 355]
const clock = new Intl.DateTimeFormat([], { timeStyle: "short" })
const calendar = new Intl.DateTimeFormat([], { dateStyle: "full" })
const moment = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" })

export const $ = id => document.getElementById(id)
export const linkTo = name => `#${new URLSearchParams({ session: name })}`
export const textOf = values =>
  values.map(value => [value, value?.text].find(text => typeof text === "string") ?? JSON.stringify(value)).join("\n")

/** Sets the text only if it changed, because screen readers announce every assignment. */
export function say(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text
}

function element(tag, className, children, properties) {
  const made = Object.assign(document.createElement(tag), className && { className }, properties)
  made.append(...children.filter(Boolean))
  return made
}

function tinted(name, made) {
  made.style.setProperty("--hue", HUES[[...name].reduce((sum, c) => (sum * 31 + c.codePointAt(0)) % 1009, 0) % HUES.length])
  return made
}

function avatar(name) {
  const [initial] = name.split("/").at(-1).match(/[\p{L}\p{N}\p{Extended_Pictographic}]/u) ?? "#"
  return tinted(name, element("span", "avatar", [initial.toUpperCase()], { ariaHidden: "true" }))
}

/** Updates `list` to show `rows`. Unchanged rows are not touched, which preserves focus and selection. */
function update(list, rows, draw) {
  const keys = new Set(rows.map(row => row.key))
  for (const item of [...list.children]) if (!keys.has(item.row.key)) item.remove()
  const old = new Map([...list.children].map(item => [item.row.key, item]))
  let next = list.firstChild
  for (const row of rows) {
    const item = old.get(row.key) ?? document.createElement("li"), drawn = JSON.stringify(row)
    if (item === next) next = item.nextSibling
    else list.insertBefore(item, next)
    if (item.drawn === drawn) continue
    const focused = item.contains(document.activeElement)
    draw(Object.assign(item, { row, drawn }), row)
    if (focused) (item.querySelector("a") ?? item).focus({ preventScroll: true })
  }
}

export function showSessions(sessions, outbox, open) {
  const unsent = name => outbox.filter(entry => entry.session === name).length
  const rows = sessions.filter(({ name, listed }) => listed || name === open || unsent(name))
    .map(({ name, unread }) => ({ key: name, unread, unsent: unsent(name), current: name === open }))
  update($("sessions"), rows, (item, { key, unread, unsent, current }) => item.replaceChildren(element("a", "", [
    avatar(key),
    element("span", "name", [element("bdi", "", [key]), unsent && element("small", "", [`${unsent} not sent yet`])]),
    unread && element("span", "badge", [unread.toLocaleString(), element("span", "unseen", [" unread"])]),
  ], { href: linkTo(key), title: key, ariaCurrent: current ? "page" : null })))
  const total = rows.reduce((sum, row) => sum + row.unread, 0)
  document.title = `${total ? `(${total}) ` : ""}${open ? `${open} · ` : ""}trilogue`
}

export function suggest(sessions) {
  $("found").replaceChildren(...sessions.map(({ session, at }) => element("option", "", [], {
    value: session, label: at === null ? session : `${session} · ${moment.format(at)}`,  // Firefox shows only the label
  })))
}

function drawMessage(item, { seq, sender, at, values, edit, state, entry, day, leads }) {
  const mine = sender === me, erased = edit === "erased"
  const button = (value, text, more) => element("button", value, [text], { value, ...more })
  item.className = [mine ? "mine" : "theirs", state, leads && "leads", edit].filter(Boolean).join(" ")
  item.tabIndex = -1
  const bubble = element("div", "bubble", [
    tinted(sender, element("bdi", leads && !mine ? "sender" : "unseen", [mine ? "You" : sender])),
    element("p", "text", [erased ? "This message was erased." : textOf(values) || "(no text)"], { dir: "auto" }),
    element("small", "facts", [
      edit === "replaced" && element("span", "", ["edited"]),
      element("time", "", [clock.format(at)], seq && { title: `Message ${seq.toLocaleString()}` }),
      mine && !erased && element("span", "state", [state === "refused" ? "not sent" : state]),
    ]),
    entry?.refused && element("p", "why", [entry.refused], { role: "alert" }),
    entry?.refused && element("p", "choices", [button("tryAgain", "Try again"), button("discard", "Discard")]),
  ])
  const editor = mine && seq && !erased && button("edit", "Edit", { tabIndex: -1, ariaLabel: "Edit or erase" })
  item.replaceChildren(element("div", "line", [leads && !mine && avatar(sender), bubble, editor]))
  if (day) item.prepend(element("h3", "day", [day]))
}

/** Renders the messages, keeping the scroll position anchored to the message in view. */
export function showMessages(messages, outbox, seen) {
  const rows = [
    ...messages.map(message => ({ ...message, key: message.seq, state: stateOf(message, seen) })),
    ...outbox.map(entry => ({
      key: entry.value.id, sender: me, at: entry.at, values: [entry.value], state: entry.refused ? "refused" : "waiting", entry,
    })),
  ]
  rows.forEach((row, index) => {
    const before = rows[index - 1], day = calendar.format(row.at)
    row.day = (!before || calendar.format(before.at) !== day) && day
    row.leads = Boolean(row.day) || before.sender !== row.sender || row.at - before.at > GROUP_GAP_MAX_MS
  })
  const bottom = item => item.getBoundingClientRect().bottom, top = $("scroller").getBoundingClientRect().top
  const anchor = [...$("messages").children].find(item => bottom(item) > top), was = anchor && bottom(anchor)
  update($("messages"), rows, drawMessage)
  if (anchor?.isConnected && bottom(anchor) !== was) $("scroller").scrollTop += bottom(anchor) - was
}

const stateOf = ({ sender, seq }, seen) => sender === me && seq <= seen ? "read" : "stored"

/** Announces messages to screen readers. The list is not a live region, or every older page would be read out. */
export function announce(messages) {
  update($("news"), messages.slice(-NEWS_MAX_MESSAGES).map(({ seq, sender, values }) => ({ key: seq, sender, values })),
    (item, { sender, values }) => item.textContent = `${sender}: ${textOf(values)}`)
}
