// Draws sessions and messages.

/** @import { Entry, Message, Room } from "./trilogue.js" */
import { me } from "./account.js"
import { $, avatar, element, keyedList, linkTo, say, tinted } from "./dom.js"

/**
 * @typedef {{ key: string, preview: string, when: string, unread: string, unsent: number, isOpen: boolean }} SessionRow
 * @typedef {{ key: string | number, seq?: number, sender: string, at: number, text: string, state: string,
 *   edit?: string | undefined, problem?: string | undefined, day?: string, leads?: boolean, gap?: string, isFirstUnread?: boolean }} MessageRow
 */

const GROUP_GAP_MAX_MS = 5 * 60_000
const NEWS_MAX_MESSAGES = 5
const PREVIEW_MAX_CHARACTERS = 120
const NAMED_MAX_MEMBERS = 3
// Chromium takes minutes to wrap a much longer word, unless it is told where.
const LONG_WORD = /(\S{500})/u
const clock = new Intl.DateTimeFormat([], { timeStyle: "short" })
const calendar = new Intl.DateTimeFormat([], { dateStyle: "full" })
const shortDate = new Intl.DateTimeFormat([], { dateStyle: "short" })
const moment = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" })

/** @param {{ values: any[], text?: string }} message */
export function textOf({ values, text }) {
  if (text !== undefined && !values.every(value => typeof value?.text === "string")) return text
  return values.map(value => [value, value?.text].find(one => typeof one === "string") ?? JSON.stringify(value)).join("\n")
}

/** @param {Message & { shortened?: boolean }} message */
const wordsOf = message =>
  message.edit === "erased" ? "This message was erased." : textOf(message) || (message.shortened ? "…" : "(no text)")

// Sessions

/** @type {(rows: SessionRow[]) => void} */
const drawSessions = keyedList($("sessions"), (item, { key, preview, when, unread, unsent, isOpen }) => {
  item.replaceChildren(element("a", "", [
    avatar(key),
    element("bdi", "name", [key]),
    element("time", "", [when]),
    element("small", "preview", [unsent ? `${unsent} not sent yet` : preview], { dir: "auto" }),
    unread && element("span", "badge", [unread, element("span", "unseen", [" unread"])]),
  ], { href: linkTo(key), title: key, ariaCurrent: isOpen ? "page" : null }))
})

/** Formatting a time costs more than the rest of a row, and few rows change at once. */
let times = new Map()
let timesDay = 0

/**
 * @param {Room[]} rooms the most recently active first
 * @param {Entry[]} outbox
 * @param {string | undefined} open
 */
export function showSessions(rooms, outbox, open) {
  const midnight = new Date().setHours(0, 0, 0, 0)
  const known = midnight === timesDay ? times : new Map()
  times = new Map()
  timesDay = midnight
  const unsent = new Map()
  for (const { room } of outbox) unsent.set(room, (unsent.get(room) ?? 0) + 1)
  const names = new Set(rooms.map(room => room.name))
  const others = [...new Set([open, ...unsent.keys()])].filter(name => name && !names.has(name))
  /** @type {(Partial<Room> & { name: string })[]} */
  const all = [...others.map(name => ({ name })), ...rooms]
  drawSessions(all.map(({ name, last, unread, unreadCapped }) => {
    const at = last?.sentAt ?? 0
    if (last) times.set(at, known.get(at) ?? (at < midnight ? shortDate : clock).format(at))
    return {
      key: name,
      preview: last ? `${last.sender === me ? "You" : last.sender}: ${wordsOf(last).slice(0, PREVIEW_MAX_CHARACTERS)}` : "",
      when: last ? times.get(at) : "",
      unread: unread ? `${unread}${unreadCapped ? "+" : ""}` : "",
      unsent: unsent.get(name) ?? 0,
      isOpen: name === open,
    }
  }))
  const total = rooms.reduce((sum, room) => sum + room.unread, 0)
  const more = rooms.some(room => room.unreadCapped) ? "+" : ""
  document.title = `${total ? `(${total}${more}) ` : ""}trilogue`  // The history keeps titles, so this names no session.
}

/** @param {{ session: string, at: number | null }[]} sessions */
export function suggest(sessions) {
  $("found").replaceChildren(...sessions.map(({ session, at }) => element("option", "", [], {
    value: session, label: at === null ? session : `${session} · ${moment.format(at)}`,  // Firefox shows only the label
  })))
}

/** @param {{ typing: string[], present: string[] }} activity */
export function showActivity({ typing, present }) {
  const names = typing.length ? typing : present
  const who = names.length > NAMED_MAX_MEMBERS ? `${names.length} members` : new Intl.ListFormat("en").format(names)
  say("activity", who && `${who} ${names.length > 1 ? "are" : "is"} ${typing.length ? "typing…" : "online"}`)
}

// Messages

/** @type {(rows: MessageRow[]) => void} */
const drawMessages = keyedList($("messages"), (item, row) => {
  const { key, seq, sender, at, text, edit, state, problem, day, leads, gap, isFirstUnread } = row
  const isMine = sender === me
  const isErased = edit === "erased"
  /** @type {(value: string, label: string, more?: object) => HTMLElement} */
  const button = (value, label, more) => element("button", value, [label], { value, ...more })
  item.className = [isMine ? "mine" : "theirs", state, leads && "leads", edit].filter(Boolean).join(" ")
  item.tabIndex = -1
  item.setAttribute("data-key", String(key))
  const bubble = element("div", "bubble", [
    tinted(sender, element("bdi", leads && !isMine ? "sender" : "unseen", [isMine ? "You" : sender])),
    element("p", "text", text.split(LONG_WORD).flatMap((part, index) => [part, index % 2 === 1 && element("wbr", "", [])]), { dir: "auto" }),
    element("small", "facts", [
      edit === "replaced" && element("span", "", ["edited"]),
      element("time", "", [clock.format(at)], seq ? { title: `Message ${seq.toLocaleString()}` } : {}),
      isMine && !isErased && element("span", "state", [state === "refused" ? "not sent" : state]),
    ]),
    problem && element("p", "why", [problem], { role: "alert" }),
    problem && element("p", "choices", [button("tryAgain", "Try again"), button("discard", "Discard")]),
  ])
  const editor = isMine && seq && !isErased && button("edit", "Edit", { tabIndex: -1, ariaLabel: "Edit or erase" })
  item.replaceChildren(element("div", "line", [leads && !isMine && avatar(sender), bubble, editor]))
  if (isFirstUnread && !isMine) item.prepend(element("p", "unread", ["Unread messages"]))
  if (day) item.prepend(element("h3", "day", [day]))
  if (gap) item.prepend(element("p", "gap", [gap]))
})

/**
 * Draws the messages, keeping the scroll position anchored to the message in view.
 * @param {Message[]} messages
 * @param {Entry[]} outbox
 * @param {{ seen: number, firstUnread: number, gapWords: (count: number) => string }} marks
 *   `seen` is the last seq that another member has read.
 */
export function showMessages(messages, outbox, { seen, firstUnread, gapWords }) {
  /** @type {MessageRow[]} */
  const rows = [
    ...messages.map(message => {
      const { seq, sender, sentAt: at, edit } = message
      return { key: seq, seq, sender, at, edit, text: wordsOf(message), state: sender === me && seq <= seen ? "read" : "stored" }
    }),
    ...outbox.map(({ id, at, value, problem }) => (
      { key: id, sender: me, at, text: textOf({ values: [value] }), state: problem ? "refused" : "waiting", problem: problem?.message }
    )),
  ]
  rows.forEach((row, index) => {
    const before = rows[index - 1]
    const day = calendar.format(row.at)
    row.day = before && calendar.format(before.at) === day ? "" : day
    const missing = row.seq && before?.seq ? row.seq - before.seq - 1 : 0
    row.gap = missing ? gapWords(missing) : ""
    row.isFirstUnread = row.seq === firstUnread
    row.leads = !before || Boolean(row.day || row.gap) || before.sender !== row.sender || Math.abs(row.at - before.at) > GROUP_GAP_MAX_MS
  })
  const bottom = (/** @type {Element} */ item) => item.getBoundingClientRect().bottom
  const top = $("scroller").getBoundingClientRect().top
  const anchor = [...$("messages").children].find(item => bottom(item) > top)
  const was = anchor ? bottom(anchor) : 0
  drawMessages(rows)
  if (anchor?.isConnected && bottom(anchor) !== was) $("scroller").scrollTop += bottom(anchor) - was
}

/** Scrolls a message to the upper edge, if it is drawn. @param {number} seq */
export function scrollToMessage(seq) {
  const item = $("messages").querySelector(`[data-key="${seq}"]`)
  if (item) $("scroller").scrollTop += item.getBoundingClientRect().top - $("scroller").getBoundingClientRect().top
}

/** Returns the seq of the last message that begins above the lower edge of the view, or 0. */
export function lastSeqInView() {
  const edge = $("scroller").getBoundingClientRect().bottom
  const stored = [...$("messages").querySelectorAll("li:is(.stored, .read)")].reverse()
  return Number(stored.find(item => item.getBoundingClientRect().top < edge)?.getAttribute("data-key") ?? 0)
}

/** @type {(rows: { key: number, text: string }[]) => void} */
const drawNews = keyedList($("news"), (item, { text }) => item.replaceChildren(text))

/**
 * Announces messages to screen readers. The list is not a live region, or every older page would be read out.
 * @param {Message[]} messages
 */
export function announce(messages) {
  drawNews(messages.slice(-NEWS_MAX_MESSAGES).map(one => ({ key: one.seq, text: `${one.sender}: ${textOf(one)}` })))
}
