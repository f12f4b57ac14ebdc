// The open session: which of its messages are shown, scrolling, and marking them as read.

/** @import { Entry, Message, Room } from "./trilogue.js" */
import { me } from "./account.js"
import { client, messages as storedMessages, serial, tolerate } from "./database.js"
import { $, say } from "./dom.js"
import { noteJoined, savedDraft, wantsToJoin } from "./places.js"
import { markShown, noteShown, positionOf, seenByOthers, unsentMessages } from "./receipts.js"
import { positionAfter } from "./trilogue.js"
import { announce, lastSeqInView, scrollToMessage, showActivity, showMessages } from "./view.js"

/**
 * @typedef {{ room: Room | null, from: number, to: number, messages: Message[], outbox: Entry[], isWhole: boolean }} Shown
 * @typedef {object} Chat
 * @property {string} name
 * @property {number | null} end The view shows `count` messages up to this seq. If it is null, it follows the newest.
 * @property {number} count
 * @property {Shown | null} shown
 * @property {number} scrollTop
 * @property {number | null} newAfter Later messages are announced to screen readers.
 * @property {"unknown" | "joining" | "member"} membership
 * @property {string} problem
 * @property {string} refusal Why the member could not join.
 * @property {number | null} firstUnread When the session was opened, or 0 if there was none. It is null until that is known.
 * @property {boolean} seeksUnread Whether the view is held at that message, because some around it are still missing.
 */

const PAGE_MESSAGES = 50
const SHOWN_MAX_MESSAGES = 200
const CONTEXT_MESSAGES = 5  // before the first unread one
const LOAD_AHEAD_PX = 400
const AT_END_PX = 40

const drafts = new Map()
const below = () => $("scroller").scrollHeight - $("scroller").scrollTop - $("scroller").clientHeight
const focusChat = () => $(matchMedia("(pointer: coarse)").matches ? "scroller" : "text").focus()  // avoids the touch keyboard
/** @type {Chat | null} */
export let chat = null

/** @param {string | null} name */
export function openChat(name) {
  if (name && name === chat?.name) return
  if (chat) {
    markShown()
    drafts.set(chat.name, $("text").value)
    client.typing(chat.name, false)
    client.presence(chat.name, false)
  }
  const view = { end: null, count: PAGE_MESSAGES, shown: null, scrollTop: 0, newAfter: null, firstUnread: null, seeksUnread: false }
  chat = name ? { name, ...view, membership: "unknown", problem: "", refusal: "" } : null
  $("chat").hidden = !chat
  $("text").value = name ? drafts.get(name) ?? savedDraft(name) : ""
  $("missed").hidden = true
  say("title", name ?? "")
  for (const id of ["top", "problem", "activity"]) say(id, "")
  showMessages([], [], { seen: 0, firstUnread: 0, gapWords: String })
  announce([])
  if (chat) focusChat()
  else $("sessions").querySelector(/** @type {"a"} */ ("a[aria-current]"))?.focus()
  render()
}

/**
 * Joins a session that the member has asked for. Until the first list of rooms has arrived, it may be one of them.
 * @param {Chat} open
 */
async function joinIfNeeded(open) {
  if (open.membership === "member" || client.state === "connecting") return
  const room = await client.room(open.name)
  if (room && !room.joining) noteJoined(open.name)
  if (room ? !room.joining : open.membership === "unknown" && !wantsToJoin(open.name)) open.membership = "member"
  if (room || open.membership !== "unknown") return
  Object.assign(open, { membership: "joining", firstUnread: 0 })  // A newcomer begins at the end.
  await client.join(open.name)
  client.create(open.name).catch(tolerate)  // If this fails, the first message creates the session.
}

/** Joins the open session if the member has left it, as in another tab, because she would not see what she sends there. */
export async function rejoin() {
  if (!chat || await client.room(chat.name)) return
  chat.membership = "joining"
  await client.join(chat.name)
}

/** Moves the view to the first unread message. @param {Chat} open @param {Room} room */
function seekUnread(open, room) {
  const first = Math.max(positionOf(room) + 1, room.firstSeq)
  const end = Math.max(first - CONTEXT_MESSAGES, room.firstSeq) + PAGE_MESSAGES - 1
  Object.assign(open, { firstUnread: first, seeksUnread: true, count: PAGE_MESSAGES, end: end < room.lastSeq ? end : null })
}

/**
 * Reads the outbox first, so that a message that is delivered meanwhile appears twice, which can be detected, and not never.
 * @param {Chat} open
 * @returns {Promise<Shown>}
 */
async function readShown(open) {
  const entries = (await unsentMessages()).filter(entry => entry.room === open.name)
  const room = await client.room(open.name)
  const { firstSeq, lastSeq } = room ?? { firstSeq: 1, lastSeq: 0 }
  if (room && !room.joining) {
    open.refusal = ""
    if (open.firstUnread === null && Math.max(positionOf(room) + 1, firstSeq) <= lastSeq) seekUnread(open, room)
    else if (client.state !== "connecting") open.firstUnread ??= 0  // Until then, the stored room may be outdated.
  }
  if (open.end !== null && (open.end < firstSeq || open.end > lastSeq)) open.end = null
  const to = open.end ?? lastSeq
  const from = Math.max(firstSeq, to - open.count + 1)
  // The storage drops old messages to stay small, and fetches them again. Meanwhile those on the screen must not vanish.
  const onScreen = open.shown?.messages.filter(({ seq }) => from <= seq && seq <= to) ?? []
  const all = new Map([...onScreen, ...await storedMessages(open.name, from, to)].map(one => [one.seq, one]))
  const messages = [...all.values()].sort((a, b) => a.seq - b.seq)
  const ids = new Set(messages.filter(({ sender }) => sender === me).map(({ id, value }) => id ?? value?.id))
  const outbox = to === lastSeq ? entries.filter(({ id }) => !ids.has(id)) : []
  return { room, from, to, messages, outbox, isWhole: messages.length > to - from }
}

export const render = serial(async () => {
  const open = chat
  if (!open) return
  await joinIfNeeded(open).catch(error => complain(error.message))
  const shown = await readShown(open)
  const { room, messages } = shown
  const own = messages.filter(({ sender }) => sender === me)
  const seen = own.length ? await seenByOthers(open.name, own) : 0
  if (open !== chat || shown.to !== (open.end ?? room?.lastSeq ?? 0)) return  // The member has moved on, so another run is due.
  noteScrolling()
  open.shown = shown
  say("problem", open.problem || open.refusal || problemWords(open, room))
  say("top", topWords(shown))
  showMessages(messages, shown.outbox, { seen, firstUnread: open.firstUnread ?? 0, gapWords })
  showActivity(client.activity(open.name))
  client.presence(open.name, Boolean(room?.write && !room.joining && !document.hidden))
  if (open.seeksUnread) {
    scrollToMessage(open.firstUnread ?? 0)
    if (below() > 1) open.end ??= shown.to
    open.seeksUnread = !shown.isWhole
  }
  keepAtEnd()
  if (room && messages.length) open.newAfter ??= room.position || room.lastSeq - 1
  if (open.end === null) announce(messages.filter(({ seq, sender, edit }) => sender !== me && seq > (open.newAfter ?? 0) && !edit))
  loadMore()
  markRead()
})

/** Whether unread messages precede the drawn ones. @param {Shown} shown */
const hasMissed = ({ room, from }) => Boolean(room && Math.max(positionOf(room) + 1, room.firstSeq) < from)

/** Whether the member is looking at the newest messages of the open session, and has missed none. */
export const isReading = () => chat?.end === null && chat.shown?.isWhole === true && !hasMissed(chat.shown) && !document.hidden

/** Counts the drawn messages as read, up to the last one in view. */
export function markRead() {
  if (!chat?.shown?.room || document.hidden) return
  const { name, shown, shown: { room, to, messages } } = chat
  $("missed").hidden = !room.unread || !hasMissed(shown)
  if (to <= room.position) return
  const last = isReading() ? to : lastSeqInView()
  const upto = positionAfter({ ...room, position: positionOf(room) }, messages.map(({ seq }) => seq).filter(seq => seq <= last))
  const theirs = messages.filter(({ seq, sender }) => sender !== me && seq <= upto).at(-1)
  if (upto > room.position) noteShown(name, upto, theirs?.seq ?? 0)
}

export function goToUnread() {
  if (chat?.shown?.room) seekUnread(chat, chat.shown.room)
  render()
}

/** Skips the unread messages. That sends no receipt. */
export const skipUnread = () => chat && client.read(chat.name).catch(tolerate)

/** @param {number} count */
function gapWords(count) {
  const missing = count === 1 ? "1 message is" : `${count} messages are`
  return client.state === "online" ? "Loading…" : `${missing} missing here until you are connected.`
}

/**
 * @param {Chat} open
 * @param {Room | null} room
 */
function problemWords({ membership }, room) {
  if (!room) return membership === "member" ? "You are no longer in this session." : ""
  if (room.deleted) return "This session was deleted."
  return room.closed ? "This session is closed." : ""
}

/** @param {Shown} shown */
function topWords({ room, from, isWhole }) {
  if (!room || room.joining) return ""
  if (from > room.firstSeq || !isWhole) return client.state === "online" ? "Loading…" : "Older messages need a connection."
  return room.firstSeq > 1 ? "Older messages are no longer kept." : "This is the beginning of the session."
}

export function keepAtEnd() {
  if (!chat) return
  if (chat.end === null) $("scroller").scrollTop = $("scroller").scrollHeight
  chat.scrollTop = $("scroller").scrollTop
  $("newest").hidden = chat.end === null
}

export function noteScrolling() {
  if (!chat?.shown) return
  const { to, room } = chat.shown
  const moved = $("scroller").scrollTop - chat.scrollTop
  const before = chat.end
  if (moved < 0 && below() > 1) chat.end ??= to
  if (moved > 0 && below() < AT_END_PX && to === room?.lastSeq) chat.end = null
  chat.scrollTop += moved
  if (chat.end !== before) render()
}

/** Shifts the view by a page when the member scrolls near either end. */
export const loadMore = serial(async () => {
  const open = chat
  if (!open?.shown?.room || !open.shown.isWhole) return
  const { end, shown, shown: { room } } = open
  let { from, to } = shown
  if ($("scroller").scrollTop < LOAD_AHEAD_PX && from > room.firstSeq) {
    from = Math.max(room.firstSeq, from - PAGE_MESSAGES)
    to = Math.min(to, from + SHOWN_MAX_MESSAGES - 1)
  } else if (below() < LOAD_AHEAD_PX && to < room.lastSeq) {
    to = Math.min(room.lastSeq, to + PAGE_MESSAGES)
    from = Math.max(from, to - SHOWN_MAX_MESSAGES + 1)
  } else return
  // Move only as far as the storage has messages. When the missing ones arrive, the page is drawn and this runs again.
  const here = new Set((await storedMessages(open.name, from, to)).map(message => message.seq))
  if (from < shown.from) {
    from = shown.from
    while (here.has(from - 1)) from--
    if (from === shown.from) return
  } else if (here.size <= to - from) return
  const count = Math.max(PAGE_MESSAGES, to - from + 1)
  if (open.end !== end || (end === null && count === open.count)) return
  Object.assign(open, { count, end: end && to })
  render()
})

export function goToNewest() {
  if (chat) Object.assign(chat, { end: null, count: PAGE_MESSAGES, shown: chat.end === null ? chat.shown : null, problem: "" })
  if (chat) Object.assign(chat, { firstUnread: chat.firstUnread ?? 0, seeksUnread: false })
  if (document.activeElement !== $("text")) focusChat()
  render()
}

/** @param {string} problem */
export function complain(problem) {
  if (chat) chat.problem = problem
  say("problem", problem)
}

/** Tries the open session again, for a new token or another server. */
export function startOver() {
  if (chat) Object.assign(chat, { membership: "unknown", problem: "", refusal: "", shown: null })
  render()
}
