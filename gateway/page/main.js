// Starts the page, and connects its controls to the client: the list of sessions, writing and editing.

/** @import { Message } from "./trilogue.js" */
import { account, askForToken, isOwners, me, renewIfNeeded, savedToken, takeToken } from "./account.js"
import {
  chat, complain, goToNewest, goToUnread, isReading, keepAtEnd, loadMore, markRead, noteScrolling, openChat, rejoin, render,
  skipUnread, startOver,
} from "./chat.js"
import { client, onceOnline, open, serial, tolerate } from "./database.js"
import { $, confirmed, onSubmit, say } from "./dom.js"
import { askAndSignOut, eraseSignedOut, leaveIfSignedOut } from "./leaving.js"
import { currentName, forgetPlace, goTo, linkedName, saveDraft } from "./places.js"
import { holdsReceipts, isForReceipts, leaveReceipts, markShown, receiptsOf, resetReceipts, unsentMessages } from "./receipts.js"
import { checkName } from "./trilogue/arguments.js"
import { showActivity, showSessions, suggest, textOf } from "./view.js"

const SUGGESTED_MAX_SESSIONS = 40
const LIST_EVERY_MS = 200
const CONNECTION_WORDS = {
  connecting: "Connecting…",
  online: "Connected",
  offline: "No connection. Your messages wait here.",
  busy: "The server is busy. Trying again…",
  unauthorized: "Signed out. Reload to sign in again.",
  closed: "Signed out.",
}

// Sessions

const renderSessions = serial(async () => {
  const outbox = await unsentMessages()
  const rooms = (await client.rooms()).filter(room => !holdsReceipts(room))
  showSessions(rooms.map(room => room.name === chat?.name && isReading() ? { ...room, unread: 0, unreadCapped: false } : room), outbox, chat?.name)
}, LIST_EVERY_MS)

/** Offers the sessions that the member may read and whose names start with the typed text. */
const findSessions = serial(async () => {
  const query = new URLSearchParams({ prefix: $("join-name").value.trim(), limit: String(SUGGESTED_MAX_SESSIONS) })
  /** @type {{ sessions: { session: string, at: number | null }[] }} */
  const { sessions } = await client.request("GET", `v1/sessions?${query}`)
  suggest(sessions.filter(({ session }) => !isForReceipts(session)))
})

/** @param {string | null} name @param {{ joins?: boolean }} [options] */
function show(name, options) {
  let problem = ""
  try {
    if (name !== null) checkName(name, "A session's name")
  } catch (error) {
    problem = `${/** @type {Error} */ (error).message}.`
  }
  say("join-problem", problem)
  goTo(problem ? null : name, options)
  const wasOpen = chat?.name === name
  followHistory()
  if (wasOpen && options?.joins) startOver()
  return !problem
}

function followHistory() {
  leaveIfSignedOut()  // The browser may have cleared its storage.
  openChat(currentName())
  renderSessions()
}

function followAddress() {
  const name = linkedName()
  if (name === null) followHistory()
  else show(name || null, { joins: true })
}

/**
 * Follows a link without putting it into the address, unless it is for another tab.
 * @param {MouseEvent} event
 */
function onLinkClick(event) {
  const link = /** @type {Element} */ (event.target).closest("a")
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return
  event.preventDefault()
  show(new URLSearchParams(link.hash.slice(1)).get("session"))
}

function join() {
  const name = $("join-name").value.trim()
  if (!name) say("join-problem", "Type the name of a session.")
  else if (show(name, { joins: true })) $("join").reset()
}

async function leave() {
  if (!chat) return
  const { name } = chat
  try {
    await markShown()  // Afterwards, a read position would join the session again.
    await client.leave(name)
    if (chat?.name === name) show(null)
    forgetPlace(name)
    await leaveReceipts(name)
    const grants = await client.request("GET", `v1/grants/${encodeURIComponent(me)}`).catch(tolerate)  // Not every token has any.
    if (grants && Object.hasOwn(grants, name)) say("join-problem", `${name} stays in the list until the application removes you.`)
  } catch (error) {
    showFailure(/** @type {Error} */ (error))
  }
}

/**
 * Shows why a request has failed. A lost connection is no longer mentioned once it is back.
 * @param {Error & { type?: string }} error @param {"problem" | "edit-problem"} id
 */
function showFailure({ message, type }, id = "problem", isOverOnceOnline = type === "offline") {
  const tell = (/** @type {string} */ text) => id === "problem" ? complain(text) : say(id, text)
  tell(message)
  if (isOverOnceOnline) onceOnline(() => $(id).textContent === message && tell(""))
}

// Writing

async function write() {
  const text = $("text").value.trim()
  if (!text || !chat) return
  const room = chat.shown?.room
  $("text").value = ""
  saveDraft(chat.name, "")
  $("text").focus()
  try {
    // A message that waits must not bring back a session that is deleted meanwhile.
    const saved = client.send(chat.name, { text }, { create: !room || room.firstSeq > room.lastSeq })
    goToNewest()
    rejoin().catch(tolerate)
    await saved
  } catch (error) {
    $("text").value = text + $("text").value
    complain(`This browser could not save the message. ${/** @type {Error} */ (error).message}`)
  }
}

/** @param {Message} message */
function edit(message) {
  const { room, seq, value } = message
  const otherFields = typeof value?.text === "string" ? value : {}
  const finish = (/** @type {Promise<void>} */ request) =>
    request.then(() => $("edit").close(), error => showFailure(error, "edit-problem"))
  onSubmit("edit", () => {
    const text = $("edit-text").value.trim()
    if (text) finish(client.edit(room, seq, { ...otherFields, text }))
    else say("edit-problem", "A message needs some text. To remove it, choose Erase for all.")
  })
  $("erase").onclick = async () => {
    if (await confirmed("Erase this message?", "Nobody can read it afterwards.", "Erase")) await finish(client.erase(room, seq))
  }
  $("edit-cancel").onclick = () => $("edit").close()
  $("edit-text").value = textOf(message)
  say("edit-problem", "")
  $("edit").showModal()
}

/** @param {import("./trilogue.js").Entry} entry */
async function tryAgain({ id, room, problem }) {
  if (room && problem?.type === "not-found") await client.create(room).catch(tolerate)
  await client.retry(id)
}

/** @param {MouseEvent} event */
function onMessageClick({ target }) {
  if (!(target instanceof HTMLButtonElement)) return
  const item = target.closest("li")
  const key = item?.getAttribute("data-key")
  const message = chat?.shown?.messages.find(({ seq }) => String(seq) === key)
  const entry = chat?.shown?.outbox.find(({ id }) => id === key)
  item?.focus()
  if (message) edit(message)
  if (!entry) return
  const done = target.value === "discard" ? client.discard(entry.id) : tryAgain(entry)
  done.catch(showFailure)
  $("text").focus()
}

/** @param {KeyboardEvent} event */
function onMessageKey(event) {
  const item = /** @type {Element} */ (event.target).closest("li")
  const focus = (/** @type {Element | null} */ other) => other instanceof HTMLElement && other.focus()
  if (event.key === "ArrowUp") focus(item ? item.previousElementSibling : $("messages").lastElementChild)
  else if (event.key === "ArrowDown" && item) focus(item.nextElementSibling ?? $("text"))
  else if (event.key === "Enter" && event.target === item) item?.querySelector(/** @type {"button"} */ ("button.edit"))?.click()
  else if (event.key === "Escape") goToNewest()
  else return
  event.preventDefault()
}

/** @param {KeyboardEvent} event */
function onTextKey(event) {
  const box = /** @type {HTMLTextAreaElement} */ (event.target)
  if (event.key === "ArrowUp" && box === $("text") && !box.value) onMessageKey(event)
  // Safari ends a composition before the key that confirms it, which only the code 229 reveals.
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return
  event.preventDefault()
  box.form?.requestSubmit()
}

// Starting

function showState() {
  say("connection", CONNECTION_WORDS[client.state])
  $("console").hidden = !isOwners(savedToken())
  $("connection").className = client.state
  $("connection").title = client.problem?.message ?? ""
  renewIfNeeded(client.state)
  render()
}

/**
 * Shows a failure in the background. A refused join is over once the member is in the room, and any other once it is online.
 * @param {Error & { room?: string, status?: number }} error
 */
function showError(error) {
  const { room, status } = error
  if (status === 401) return
  if (room === undefined) showFailure(error, "problem", true)
  else if (room === chat?.name) say("problem", chat.refusal = error.message)
}

function listenToClient() {
  client.on("state", showState)
  client.on("change", ({ rooms }) => {
    renderSessions()
    if (chat && (rooms.includes(chat.name) || rooms.includes(receiptsOf(chat.name)))) render()
  })
  client.on("activity", ({ room }) => room === chat?.name && showActivity(client.activity(room)))
  client.on("reset", () => {
    resetReceipts()
    if (chat?.shown?.room) goTo(chat.name, { joins: true })  // The server may have lost the join.
    startOver()
  })
  client.on("error", showError)
  account.addEventListener("token", startOver)
  account.addEventListener("signout", leaveIfSignedOut)
  addEventListener("pageshow", leaveIfSignedOut)  // A page that the browser has kept for Back gets no other event.
}

function listenToControls() {
  onSubmit("write", write)
  onSubmit("join", join)
  $("sessions").onclick = $("back").onclick = onLinkClick
  $("join-name").onfocus = $("join-name").oninput = findSessions
  $("leave").onclick = leave
  $("sign-out").onclick = $("sign-in-out").onclick = serial(askAndSignOut)
  $("to-unread").onclick = goToUnread
  $("skip-unread").onclick = skipUnread
  $("newest").onclick = goToNewest
  $("messages").onclick = onMessageClick
  $("text").onkeydown = $("edit-text").onkeydown = onTextKey
  $("text").oninput = () => chat?.shown?.room?.write && client.typing(chat.name, Boolean($("text").value))
  $("text").addEventListener("input", () => chat && saveDraft(chat.name, $("text").value))
  $("scroller").onkeydown = onMessageKey
  $("scroller").addEventListener("scroll", noteScrolling)
  $("scroller").addEventListener("scroll", loadMore)
  $("scroller").addEventListener("scroll", markRead)
  new ResizeObserver(keepAtEnd).observe($("scroller"))
  document.addEventListener("visibilitychange", render)
  document.addEventListener("visibilitychange", markShown)
  addEventListener("hashchange", () => takeToken().then(followAddress))
  addEventListener("popstate", () => linkedName() === null && followHistory())
}

function start() {
  say("me", me)
  listenToClient()
  listenToControls()
  showState()
  followAddress()
}

await eraseSignedOut()
await takeToken()  // This may reload the page, and WebKit would then never finish installing the worker.
navigator.serviceWorker?.register("sw.js").then(worker => worker.active?.postMessage("refresh"), () => {})
if (me) await open().then(start, error => say("connection", `This browser cannot save messages. ${error.message}`))
else {
  say("connection", CONNECTION_WORDS.closed)
  addEventListener("hashchange", takeToken)
  askForToken()
}
