// One member's IndexedDB: sessions, received messages and the outbox. All tabs share it, and render only its contents.
//
// - A message and its number enter the outbox in one transaction. It is removed once it is acked or the member discards it.
// - Messages are keyed by seq, so duplicates are harmless. Gaps are fetched when they scroll into view.
// - An edit is stored even before its message arrives, so a late response cannot restore erased text.

import { HOME, me } from "./network.js"

export const NAME = `${HOME} ${me}`
export const changes = new EventTarget()
const STORES = ["sessions", "messages", "outbox"]
const otherTabs = new BroadcastChannel(NAME)
otherTabs.onmessage = () => changes.dispatchEvent(new Event("change"))
let database

const newId = () => [...crypto.getRandomValues(new BigUint64Array(2))].map(n => n.toString(36)).join("")
const between = (name, from, to) => IDBKeyRange.bound([name, from], [name, to])
const result = request => new Promise((resolve, reject) => {
  request.onsuccess = () => resolve(request.result)
  request.onerror = () => reject(request.error)
})

const newSession = name => ({
  name, listed: false, unread: 0,
  problem: "",                    // why the session cannot be followed
  first: 1, last: 0,              // the range of seqs available at the gateway
  revision: null,                 // edits up to this revision have been applied
  read: 0, readSent: 0,           // the member's read position
  receipt: 0, receiptSent: 0,     // the last message from others that the member has read
  seen: 0,                        // the last message that another member has read
  producer: newId(), next: 0,     // producer id and number of the next message
})

export async function open() {
  const request = indexedDB.open(NAME, 1)
  request.onupgradeneeded = () => {
    request.result.createObjectStore("sessions", { keyPath: "name" })
    request.result.createObjectStore("messages", { keyPath: ["session", "seq"] })
    request.result.createObjectStore("outbox", { keyPath: "key", autoIncrement: true }).createIndex("session", "session")
  }
  database = await result(request)
}

const storesOf = transaction => Object.fromEntries(STORES.map(name => [name, transaction.objectStore(name)]))
const reading = () => storesOf(database.transaction(STORES))
const outboxOf = (stores, name) => result(stores.outbox.index("session").getAll(name))

export const sessions = () => result(reading().sessions.getAll())
export const outbox = () => result(reading().outbox.getAll())
export const session = async (name, stores = reading()) => await result(stores.sessions.get(name)) ?? newSession(name)
export const messages = async (name, from, to, stores = reading()) =>
  from > to ? [] : (await result(stores.messages.getAll(between(name, from, to)))).filter(message => "sender" in message)

/** Returns a consistent snapshot of a session, its outbox, and its messages in `range(session)`. */
export async function snapshot(name, range) {
  const stores = reading(), found = await session(name, stores), [from, to] = range(found)
  return { session: found, from, to, messages: await messages(name, from, to, stores), outbox: await outboxOf(stores, name) }
}

async function write(work, durability = "relaxed") {
  const transaction = database.transaction(STORES, "readwrite", { durability })
  await new Promise((resolve, reject) => {
    transaction.oncomplete = resolve
    transaction.onabort = () => reject(transaction.error)
    work(storesOf(transaction)).catch(error => {
      reject(error)
      if (!transaction.error) transaction.abort()
    })
  })
  otherTabs.postMessage(null)
  changes.dispatchEvent(new Event("change"))
}

const change = (name, work, durability) => write(async stores => {
  const found = await session(name, stores)
  await work(found, stores)
  stores.sessions.put(found)
}, durability)

// Sessions

export const set = (name, fields) => change(name, session => Object.assign(session, fields))

export const raise = (name, numbers) => change(name, session => {
  for (const [field, number] of Object.entries(numbers)) session[field] = Math.max(session[field], number)
  if (numbers.read >= session.last) session.unread = 0
})

export const join = name => change(name, session => session.listed || Object.assign(session, { listed: true, readSent: -1 }))

export const keepUnread = counts => write(async stores => {
  const known = new Map((await result(stores.sessions.getAll())).map(session => [session.name, session]))
  for (const name of new Set([...known.keys(), ...counts.keys()])) {
    const session = known.get(name) ?? newSession(name), listed = counts.has(name), unread = counts.get(name) ?? 0
    if (session.read > session.readSent) continue  // the local read position is ahead of the gateway's
    if (listed !== session.listed || unread !== session.unread) stores.sessions.put({ ...session, listed, unread })
    if (session.listed && !listed) stores.messages.delete(between(name, 0, Infinity))
  }
})

// Messages

async function keepOne(session, stores, message) {
  const old = await result(stores.messages.get([session.name, message.seq]))
  stores.messages.put({ ...message, ...(old?.edit && { edit: old.edit, values: old.values }), session: session.name })
  session.last = Math.max(session.last, message.seq)
}

export const keep = (name, messages) => change(name, async (session, stores) => {
  await Promise.all(messages.map(message => keepOne(session, stores, message)))
  // Receiving one of our own messages counts as its ack.
  const mine = new Set(messages.filter(message => message.sender === me).map(message => message.values[0]?.id))
  for (const entry of await outboxOf(stores, name)) if (mine.has(entry.value.id)) stores.outbox.delete(entry.key)
})

export const keepEdits = (name, edits, fromRevision, toRevision) => change(name, async (session, stores) => {
  if (session.revision !== fromRevision) return  // another tab has already applied these edits
  for (const edit of edits) {
    stores.messages.put({ ...await result(stores.messages.get([name, edit.seq])), ...edit, session: name })
  }
  session.revision = toRevision
})

export const trim = (name, first) => change(name, (session, stores) => {
  stores.messages.delete(between(name, 0, first - 1))
  session.first = first
})

/** Resets a session that became shorter, which means that another system now runs at this address. Keeps the outbox. */
export const startOver = name => change(name, (session, stores) => {
  stores.messages.delete(between(name, 0, Infinity))
  Object.assign(session, newSession(name), { listed: true, readSent: -1 })
})

export const forgetMessages = () => write(async stores => stores.messages.clear())

// The outbox

export const enqueue = (name, text) => change(name, (session, stores) => {
  const value = { text, id: newId() }
  stores.outbox.add({ session: name, producer: session.producer, n: session.next++, at: Date.now(), value })
}, "strict")

/** Does nothing if the entry has since left the outbox or been renumbered. */
const changeEntry = (entry, work) => change(entry.session, async (session, stores) => {
  if ((await result(stores.outbox.get(entry.key)))?.producer === entry.producer) await work(session, stores)
}, "strict")

export const acked = (entry, seq) => changeEntry(entry, (session, stores) => {
  stores.outbox.delete(entry.key)
  session.revision ??= 0
  if (session.read === seq - 1) session.read = seq
  return keepOne(session, stores, { seq, sender: me, at: Date.now(), values: [entry.value] })
})

/** Moves the producer's pending entries to a new producer, numbered from 0. None of them may be stored already. */
async function startAnew(session, stores, oldProducer) {
  const entries = (await outboxOf(stores, session.name)).filter(entry => entry.producer === oldProducer && !entry.refused)
  Object.assign(session, { producer: newId(), next: 0 })
  for (const entry of entries) stores.outbox.put({ ...entry, producer: session.producer, n: session.next++ })
}

export const renumber = entry => changeEntry(entry, (session, stores) => startAnew(session, stores, entry.producer))

// A refused entry keeps its number: an earlier attempt may have been stored, and "Try again" must not duplicate it.
export const refuse = (entry, why) => changeEntry(entry, (session, stores) => {
  stores.outbox.put({ ...entry, refused: why })
  return startAnew(session, stores, entry.producer)
})

export const tryAgain = entry => changeEntry(entry, (_, stores) => stores.outbox.put({ ...entry, refused: "" }))
export const discard = entry => changeEntry(entry, (_, stores) => stores.outbox.delete(entry.key))
