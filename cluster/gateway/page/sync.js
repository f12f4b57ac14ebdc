// Synchronizes the database with the gateway: sends the outbox, follows the open session, and polls the others.

import * as db from "./database.js"
import { ask, backOff, events, Failure, me, pause, tolerate } from "./network.js"

export const PAGE_MESSAGES = 50
const POLL_MS = 3000

const stream = name => `v1/stream/${encodeURIComponent(name)}`
const offset = seq => seq > 0 ? String(seq).padStart(16, "0") : "-1"
const nextOffset = answer => Number(answer.headers.get("stream-next-offset"))
const revisionOf = answer => Number(answer.headers.get("stream-revision"))
const ignoreRefusal = error => { if (!error.refused) throw error }

// Web Locks need HTTPS or loopback. Without them every tab does the work, and producer numbers prevent duplicates.
const inOneTab = (what, options, work) => navigator.locks?.request(`${db.NAME} ${what}`, options, work) ?? work()

async function creating(name, request) {
  try {
    return await request()
  } catch (error) {
    if (error.status !== 404) throw error
    await ask("PUT", stream(name))
    return request()
  }
}

// Sending

const append = (name, json, headers) => creating(name, () => ask("POST", stream(name), { json, headers }))
const waiting = async () => (await db.outbox()).filter(entry => !entry.refused)

async function send(entry) {
  try {
    const headers = { "producer-id": entry.producer, "producer-epoch": 0, "producer-seq": entry.n }
    const seq = nextOffset(await append(entry.session, entry.value, headers))
    if (!seq) throw new Failure("The answer is not from a gateway.")
    await db.acked(entry, seq)
  } catch (error) {
    if (!error.refused) throw error
    const wrongNumber = error.status === 409 && entry.n > 0 && !error.headers.has("stream-closed")
    await (wrongNumber ? db.renumber(entry) : db.refuse(entry, error.message))
  }
}

/** Sends each session's entries in order, one at a time. Returns whether the outbox is now empty. */
async function sendWaiting() {
  const failed = new Set()
  for (let entry; (entry = (await waiting()).find(entry => !failed.has(entry.session)));) {
    await send(entry).catch(error => {
      tolerate(error)
      failed.add(entry.session)
    })
  }
  return !failed.size
}

export async function deliver() {
  for (let failures = 0; ;) {
    const changed = new Promise(resolve => db.changes.addEventListener("change", resolve, { once: true }))
    if (await inOneTab("outbox", {}, sendWaiting).catch(tolerate)) {
      failures = 0
      await changed
    } else await backOff(failures++)
  }
}

// Reading

/** Fetches a page of messages after `after`. If those were trimmed, it starts at the oldest retained message. */
const history = (name, after, limit) => ask("GET", `${stream(name)}?view=messages&offset=${offset(after)}&limit=${limit}`)
  .catch(error => error.status === 410 && after > 0 ? history(name, 0, limit) : Promise.reject(error))
const firstOf = page => page.json[0]?.seq ?? nextOffset(page) + 1

/** Fetches the messages between seqs `from` and `to` that the database lacks. */
export async function fill(name, from, to) {
  const here = new Set((await db.messages(name, from, to)).map(message => message.seq))
  from = Math.max(from, (await db.session(name)).first)
  while (here.has(from)) from++
  while (here.has(to)) to--
  while (from <= to) {
    const page = await history(name, from - 1, to - from + 1)
    if (firstOf(page) > from) await db.trim(name, firstOf(page))
    if (!page.json.length) return
    await db.keep(name, page.json)
    from = nextOffset(page) + 1
  }
}

async function fetchEdits(name) {
  for (let done = false; !done;) {
    const { revision } = await db.session(name), page = await ask("GET", `${stream(name)}?view=edits&revision=${revision}`)
    if (revisionOf(page) === revision) return
    await db.keepEdits(name, page.json, revision, revisionOf(page))
    done = page.headers.has("stream-up-to-date")
  }
}

async function listen(name, signal, onEvent) {
  const { revision, last } = await db.session(name), askOldest = () => history(name, 0, 1)
  const oldest = await (revision === null ? creating(name, askOldest) : askOldest())  // do not recreate a deleted session
  await db.keepEdits(name, [], null, revisionOf(oldest))
  await db.trim(name, firstOf(oldest))
  for await (const [event, data] of events(`${stream(name)}?view=messages&offset=now&live=sse`, signal)) {
    if (event === "data") await db.keep(name, data)
    if (event !== "control") continue
    const session = await db.session(name), head = Number(data.streamNextOffset)
    const problem = data.streamClosed ? "This session is closed." : ""
    if (head < last) return db.startOver(name)
    if (data.revision > session.revision) await fetchEdits(name)
    await fill(name, head - PAGE_MESSAGES + 1, head)
    if (problem !== session.problem) await db.set(name, { problem })
    if (!problem) onEvent()
  }
}

/** Follows a session until `signal` aborts. Tabs that show the same session share one stream. */
export const follow = (name, signal) => inOneTab(`follow ${name}`, { signal }, async () => {
  for (let failures = 0; !signal.aborted;) {
    try {
      await listen(name, signal, () => failures = 0)
    } catch (error) {
      tolerate(error)
      if (error.status === 404) await db.trim(name, (await db.session(name)).last + 1)
      if (error.refused) await db.set(name, { problem: error.status === 404 ? "This session was deleted." : error.message })
    }
    if (!signal.aborted) await backOff(failures++, [signal, "abort"])
  }
}).catch(tolerate)

/** Replaces a message's value, or erases the message if there is no value. */
export async function edit({ session, seq }, json) {
  await ask(json ? "PUT" : "DELETE", `v1/message/${encodeURIComponent(session)}/${seq}`, { json })
  await fetchEdits(session).catch(tolerate)
}

// Read positions are private, so members exchange read receipts through a side session.

const receipts = name => `${name}/seen`
const withoutReceipts = new Set()

async function sendPositions({ name, read, readSent, receipt, receiptSent }) {
  if (read <= readSent) return
  await ask("POST", "v1/read", { json: { [name]: read } }).catch(ignoreRefusal)
  if (receipt > receiptSent) await append(receipts(name), { seen: receipt }).catch(ignoreRefusal)
  await db.raise(name, { readSent: read, receiptSent: receipt })
}

async function fetchReceipts(name) {
  const { seen, last } = await db.session(name)
  const unseen = await db.messages(name, Math.max(seen, last - PAGE_MESSAGES) + 1, last)
  if (withoutReceipts.has(name) || (seen && !unseen.some(message => message.sender === me))) return
  try {
    const head = nextOffset(await ask("HEAD", stream(receipts(name))))
    const page = await history(receipts(name), head - PAGE_MESSAGES, PAGE_MESSAGES)
    const seqs = page.json.filter(receipt => receipt.sender !== me).map(receipt => receipt.values[0]?.seen)
    await db.raise(name, { seen: Math.min(last, Math.max(0, ...seqs.filter(Number.isInteger))) })
  } catch (error) {
    ignoreRefusal(error)
    if (error.status === 403) withoutReceipts.add(name)
  }
}

const fetchUnread = async () => db.keepUnread(new Map(Object.entries((await ask("GET", "v1/unread")).json)))

export async function leave(name) {
  await sendPositions(await db.session(name))
  await ask("POST", "v1/read", { json: { [name]: null } }).catch(ignoreRefusal)
  await fetchUnread()
}

export async function poll(openSession) {
  for (let round = 0; ; round++) {
    try {
      await inOneTab("positions", {}, async () => { for (const session of await db.sessions()) await sendPositions(session) })
      if (!document.hidden) {
        await fetchUnread()
        if (openSession()) await fetchReceipts(openSession())
        // Check one other session per round, so that erased text also disappears from sessions that are never reopened.
        const others = (await db.sessions()).filter(session => session.listed && session.last && session.name !== openSession())
        if (others.length) await fetchEdits(others[round % others.length].name)
      }
    } catch (error) {
      tolerate(error)
    }
    await pause(POLL_MS, [document, "visibilitychange"], [window, "hashchange"], [window, "offline"])
  }
}
