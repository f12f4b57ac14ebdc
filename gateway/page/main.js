// Starts the page, and connects its controls to the client: the list of sessions, writing and editing.

/** @import { Message } from "./trilogue.js" */
import { account, askForToken, isOwners, me, renewIfNeeded, savedToken, signOut, takeToken } from "./account.js"
import { chat, complain, goToNewest, isReading, keepAtEnd, loadMore, noteScrolling, openChat, render, startOver } from "./chat.js"
import { client, open, serial, tolerate } from "./database.js"
import { $, fragment, linkTo, onSubmit, say } from "./dom.js"
import { holdsReceipts, isForReceipts, leaveReceipts, receiptsOf, unsentMessages } from "./receipts.js"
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

function followLink() {
  openChat(fragment().get("session"))
  renderSessions()
}

async function leave() {
  if (!chat) return
  const { name } = chat
  try {
    await client.leave(name)
    location.hash = ""
    await leaveReceipts(name)
  } catch (error) {
    complain(/** @type {Error} */ (error).message)
  }
}

async function leavePage() {
  signOut()
  await client.close({ forget: true }).finally(() => location.reload())
}

// Writing

async function write() {
  const text = $("text").value.trim()
  if (!text || !chat) return
  const room = chat.shown?.room
  $("text").value = ""
  $("text").focus()
  try {
    // A message that waits must not bring back a session that is deleted meanwhile.
    const saved = client.send(chat.name, { text }, { create: !room || room.firstSeq > room.lastSeq })
    goToNewest()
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
    request.then(() => $("edit").close(), error => say("edit-problem", error.message))
  onSubmit("edit", () => finish(client.edit(room, seq, { ...otherFields, text: $("edit-text").value })))
  $("erase").onclick = () => finish(client.erase(room, seq))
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
  done.catch(error => complain(error.message))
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
 * Shows a failure in the background. One that concerns no room is over once the client is online again.
 * @param {Error & { room?: string, status?: number }} error
 */
function showError({ message, room, status }) {
  if (status === 401 || (room !== undefined && room !== chat?.name)) return
  complain(message)
  if (room !== undefined) return
  const stop = client.on("state", state => {
    if (state !== "online") return
    if (chat?.problem === message) complain("")
    stop()
  })
}

function listenToClient() {
  client.on("state", showState)
  client.on("change", ({ rooms }) => {
    renderSessions()
    if (chat && (rooms.includes(chat.name) || rooms.includes(receiptsOf(chat.name)))) render()
  })
  client.on("activity", ({ room }) => room === chat?.name && showActivity(client.activity(room)))
  client.on("reset", startOver)
  client.on("error", showError)
  account.addEventListener("token", startOver)
  account.addEventListener("signout", leavePage)
}

function listenToControls() {
  onSubmit("write", write)
  onSubmit("join", () => {
    location.hash = linkTo($("join-name").value.trim())
    $("join").reset()
  })
  $("join-name").onfocus = $("join-name").oninput = findSessions
  $("leave").onclick = leave
  $("sign-out").onclick = leavePage
  $("newest").onclick = goToNewest
  $("messages").onclick = onMessageClick
  $("text").onkeydown = $("edit-text").onkeydown = onTextKey
  $("text").oninput = () => chat?.shown?.room?.write && client.typing(chat.name, Boolean($("text").value))
  $("scroller").onkeydown = onMessageKey
  $("scroller").addEventListener("scroll", noteScrolling)
  $("scroller").addEventListener("scroll", loadMore)
  new ResizeObserver(keepAtEnd).observe($("scroller"))
  document.addEventListener("visibilitychange", render)
  addEventListener("hashchange", () => takeToken().then(followLink))
}

function start() {
  say("me", me)
  listenToClient()
  listenToControls()
  showState()
  followLink()
}

await takeToken()  // This may reload the page, and WebKit would then never finish installing the worker.
navigator.serviceWorker?.register("sw.js").then(worker => worker.active?.postMessage("refresh"), () => {})
if (me) await open().then(start, error => say("connection", `This browser cannot save messages. ${error.message}`))
else {
  addEventListener("hashchange", takeToken)
  askForToken()
}
