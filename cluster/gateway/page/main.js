// User interaction: signing in, opening a session, scrolling, writing and editing.

import * as db from "./database.js"
import { ask, backOff, connection, credentials, me, signIn, signOut, tolerate } from "./network.js"
import * as sync from "./sync.js"
import { $, announce, linkTo, say, showMessages, showSessions, suggest, textOf } from "./view.js"

const SHOWN_MAX_MESSAGES = 200
const LOAD_AHEAD_PX = 400
const AT_END_PX = 40
const SUGGESTED_MAX_SESSIONS = 40
const CONNECTION_WORDS = {
  online: "Connected",
  offline: "No connection. Your messages wait here.",
  busy: "The server is busy. Trying again…",
  unauthorized: "Signed out. Reload to sign in again.",
}

const drafts = new Map()
const fragment = () => new URLSearchParams(location.hash.slice(1))
const below = () => $("scroller").scrollHeight - $("scroller").scrollTop - $("scroller").clientHeight
const focusChat = () => $(matchMedia("(pointer: coarse)").matches ? "scroller" : "text").focus()  // avoids the touch keyboard
let chat = null       // the open session, and which part of it is shown
let following = null  // aborts the open session's stream

function onSubmit(id, work) {
  $(id).onsubmit = event => {
    event.preventDefault()
    work()
  }
}

/** Serializes calls to `work`. Calls made during a run are coalesced into one more run. */
function serial(work) {
  let running = false, due = false
  return async () => {
    due = true
    if (running) return
    for (running = true; due;) {
      due = false
      await work().catch(tolerate)
    }
    running = false
  }
}

// Signing in

async function enter(tokens, text) {
  const token = tokens ? text : ""
  try {
    const { json } = await ask("GET", "v1/me", { as: credentials(text, token) })
    signIn(json.name, token)
    if (json.name === me) $("sign-in").close()
    else await new Promise(() => location.reload())  // never resolves, so nothing more runs as the old member
  } catch (error) {
    askWho(tokens)
    $("sign-in-text").value = text
    say("sign-in-problem", error.message)
  }
}

function askWho(tokens) {
  if ($("sign-in").open) return
  say("sign-in-label", tokens ? "Paste your token" : "Your name")
  say("sign-in-problem", me ? "Your token is no longer valid. Messages that wait are kept." : "")
  onSubmit("sign-in", () => enter(tokens, $("sign-in-text").value.trim()))
  $("sign-in-text").value = ""
  $("sign-in").onclose = () => me || askWho(tokens)
  $("sign-in").showModal()
}

/** Signs in with the token in the URL, if there is one. */
function takeToken() {
  const rest = fragment(), token = rest.get("token")
  if (!token) return null
  rest.delete("token")
  history.replaceState(null, "", `#${rest}`)
  return enter(true, token)
}

async function greet() {
  for (let failures = 0; !$("sign-in").open; await backOff(failures++)) {
    await ask("GET", "v1/me").then(({ json }) => askWho(json.tokens), tolerate)
  }
}

// Finding sessions

/** Offers the sessions that the member may read and whose names start with the typed text. */
const findSessions = serial(async () => {
  const query = new URLSearchParams({ prefix: $("join-name").value.trim(), limit: SUGGESTED_MAX_SESSIONS })
  const { json } = await ask("GET", `v1/sessions?${query}`)
  suggest(json.sessions.filter(({ session }) => !session.endsWith("/seen")))  // those hold read receipts
})

// The open session

function openSession() {
  const name = fragment().get("session")
  if (name && name === chat?.name) return
  if (chat) drafts.set(chat.name, $("text").value)
  const link = document.querySelector("[aria-current]")
  // The view shows `count` messages up to seq `end`. If `end` is null, it follows the newest messages.
  chat = name ? { name, end: null, count: sync.PAGE_MESSAGES, shown: null, newAfter: null, problem: "" } : null
  $("chat").hidden = !chat
  $("text").value = drafts.get(name) ?? ""
  say("title", name ?? "")
  showMessages([], [], 0)
  announce([])
  if (chat) db.join(name)
  if (chat) focusChat()
  else link?.focus()
  followWhileVisible()
}

function followWhileVisible() {
  following?.abort()
  following = new AbortController()
  if (chat && !document.hidden) sync.follow(chat.name, following.signal)
  render()
}

const render = serial(async () => {
  showSessions(await db.sessions(), await db.outbox(), chat?.name)
  const open = chat
  if (!open) return
  const shown = await db.snapshot(open.name, ({ first, last }) => {
    if (open.end < first || open.end > last) open.end = null
    const to = open.end ?? last
    return [Math.max(first, to - open.count + 1), to]
  })
  if (open !== chat) return
  noteScrolling()
  const { session, from, to, messages, outbox } = chat.shown = shown
  const theirs = messages.filter(message => message.sender !== me), whole = messages.length > to - from
  say("problem", chat.problem || session.problem)
  say("top", topWords(shown, whole))
  showMessages(messages, to === session.last ? outbox : [], session.seen)
  keepAtEnd()
  if (messages.length) chat.newAfter ??= session.read || session.last - 1
  if (chat.end === null) announce(theirs.filter(message => message.seq > chat.newAfter && !message.edit))
  loadMore()
  if (chat.end === null && whole && to > session.read && session.listed && !document.hidden) {
    await db.raise(chat.name, { read: to, receipt: theirs.at(-1)?.seq ?? 0 })
  }
})

function topWords({ session, from }, whole) {
  if (session.revision === null) return ""
  if (from > session.first || !whole) return connection.state === "online" ? "Loading…" : "Older messages need a connection."
  return session.first > 1 ? "Older messages are no longer kept." : "This is the beginning of the session."
}

function keepAtEnd() {
  if (!chat) return
  if (chat.end === null) $("scroller").scrollTop = $("scroller").scrollHeight
  chat.scrollTop = $("scroller").scrollTop
  $("newest").hidden = chat.end === null
}

function noteScrolling() {
  if (!chat?.shown) return
  const { to, session } = chat.shown, moved = $("scroller").scrollTop - chat.scrollTop, before = chat.end
  if (moved < 0 && below() > 1) chat.end ??= to
  if (moved > 0 && below() < AT_END_PX && to === session.last) chat.end = null
  chat.scrollTop += moved
  if (chat.end !== before) render()
}

/** Fetches gaps in the visible messages, and shifts the view by a page when the member scrolls near either end. */
const loadMore = serial(async () => {
  const open = chat
  if (!open?.shown) return
  const { end, shown, shown: { session } } = open
  let { from, to } = shown
  if (shown.messages.length <= to - from) await sync.fill(open.name, from, to)
  if ($("scroller").scrollTop < LOAD_AHEAD_PX && from > session.first) {
    from = Math.max(session.first, from - sync.PAGE_MESSAGES)
    to = Math.min(to, from + SHOWN_MAX_MESSAGES - 1)
  } else if (below() < LOAD_AHEAD_PX && to < session.last) {
    to = Math.min(session.last, to + sync.PAGE_MESSAGES)
    from = Math.max(from, to - SHOWN_MAX_MESSAGES + 1)
  } else return
  await sync.fill(open.name, from, to).catch(async error => {
    tolerate(error)
    // While offline, scroll back only as far as the database has messages.
    const here = new Set((await db.messages(open.name, from, to)).map(message => message.seq))
    if (from < shown.from) for (from = shown.from; here.has(from - 1);) from--
    if (from === shown.from && to <= shown.to) throw error
  })
  const count = Math.max(sync.PAGE_MESSAGES, to - from + 1)
  if (open.end !== end || (end === null && count === open.count)) return
  Object.assign(open, { count, end: end && to })
  render()
})

function goToNewest() {
  Object.assign(chat, { end: null, count: sync.PAGE_MESSAGES, shown: null, problem: "" })
  if (document.activeElement !== $("text")) focusChat()
  render()
}

function complain(problem) {
  if (chat) chat.problem = problem
  say("problem", problem)
}

// Writing

async function write() {
  const text = $("text").value.trim()
  if (!text) return
  $("text").value = ""
  $("text").focus()
  goToNewest()
  try {
    await db.enqueue(chat.name, text)
  } catch (error) {
    $("text").value = text + $("text").value
    complain(`This browser could not save the message. ${error.message}`)
  }
}

function edit(message) {
  const [old] = message.values, otherFields = typeof old?.text === "string" ? old : {}
  const save = value => sync.edit(message, value).then(() => $("edit").close(), error => say("edit-problem", error.message))
  onSubmit("edit", () => save({ ...otherFields, text: $("edit-text").value }))
  $("erase").onclick = () => save()
  $("edit-cancel").onclick = () => $("edit").close()
  $("edit-text").value = textOf(message.values)
  say("edit-problem", "")
  $("edit").showModal()
}

function onMessageClick({ target }) {
  if (!target.matches("button")) return
  const item = target.closest("li")
  item.focus()
  if (target.value === "edit") return edit(item.row)
  if (target.value === "discard") db.discard(item.row.entry)
  else db.tryAgain(item.row.entry)
  $("text").focus()
}

function onMessageKey(event) {
  const item = event.target.closest("li")
  if (event.key === "ArrowUp") (item ? item.previousSibling : $("messages").lastChild)?.focus()
  else if (event.key === "ArrowDown" && item) (item.nextSibling ?? $("text")).focus()
  else if (event.key === "Enter" && event.target === item) item.querySelector(".edit")?.click()
  else if (event.key === "Escape") goToNewest()
  else return
  event.preventDefault()
}

function onTextKey(event) {
  if (event.key === "ArrowUp" && event.target === $("text") && !event.target.value) onMessageKey(event)
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return
  event.preventDefault()
  event.target.form.requestSubmit()
}

function start() {
  say("me", me)
  onSubmit("write", write)
  onSubmit("join", () => {
    location.hash = linkTo($("join-name").value.trim())
    $("join").reset()
  })
  $("join-name").onfocus = $("join-name").oninput = findSessions
  $("leave").onclick = () => sync.leave(chat.name).then(() => location.hash = "", error => complain(error.message))
  $("sign-out").onclick = () => db.forgetMessages().finally(signOut).finally(() => location.reload())
  $("newest").onclick = goToNewest
  $("messages").onclick = onMessageClick
  $("text").onkeydown = $("edit-text").onkeydown = onTextKey
  $("scroller").onkeydown = onMessageKey
  $("scroller").addEventListener("scroll", noteScrolling)
  $("scroller").addEventListener("scroll", loadMore)
  new ResizeObserver(keepAtEnd).observe($("scroller"))
  db.changes.addEventListener("change", render)
  connection.addEventListener("change", render)
  document.addEventListener("visibilitychange", followWhileVisible)
  addEventListener("hashchange", () => Promise.resolve(takeToken()).then(openSession))
  openSession()
  sync.deliver()
  sync.poll(() => chat?.name)
}

connection.addEventListener("change", () => {
  say("connection", CONNECTION_WORDS[connection.state])
  $("connection").className = connection.state
  if (connection.state === "unauthorized") askWho(true)
})
navigator.serviceWorker?.register("sw.js").then(worker => worker.active?.postMessage("refresh"), () => {})
await takeToken()
if (me) await db.open().then(start, error => say("connection", `This browser cannot save messages. ${error.message}`))
else {
  addEventListener("hashchange", takeToken)
  greet()
}
