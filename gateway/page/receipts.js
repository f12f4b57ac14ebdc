// Read receipts. Read positions are private, so members tell each other what they have read in the side session NAME/seen.

/** @import { Entry, Message, Room } from "./trilogue.js" */
import { account, me } from "./account.js"
import { client, serial, tolerate } from "./database.js"

const SUFFIX = "/seen"
const PAGE_RECEIPTS = 50
const CLOCK_ERROR_MAX_MS = 5000  // between the partitions of a session and of its receipts
const MARK_EVERY_MS = 1000
const BURST_MAX_MARKS = 10

/** The highest receipt of others in each session that this tab has opened. @type {Map<string, number>} */
const highest = new Map()
/** What was shown, and is not marked yet. @type {Map<string, { upto: number, theirs: number }>} */
const shown = new Map()
let marking = Promise.resolve()
let marksDoneAt = 0  // when the marks so far would have ended, at their lasting pace
// A token may lack the rights for receipts. These sets prevent further attempts until there is a new one.
const joined = new Set()
const unwritable = new Set()

account.addEventListener("token", () => {
  joined.clear()
  unwritable.clear()
})

export const receiptsOf = (/** @type {string} */ name) => name + SUFFIX
export const isForReceipts = (/** @type {string} */ name) => name.endsWith(SUFFIX)
// The gateway counts no receipt as unread. So a session with a count has other messages, and the list must show it.
export const holdsReceipts = (/** @type {Room} */ { name, last, unread }) =>
  isForReceipts(name) && !unread && last?.value?.text === undefined
export const isReceipt = (/** @type {Entry} */ { room, value }) => isForReceipts(room ?? "") && Number.isInteger(value?.seen)

/**
 * Returns the last seq that another member has read, as far as it matters for the messages `own`. It joins the side session, so
 * that the stream brings new receipts.
 * @param {string} name @param {Message[]} own
 */
export async function seenByOthers(name, own) {
  const side = await client.room(receiptsOf(name))
  let seen = highest.get(name) ?? 0
  if (!side) {
    if (!joined.has(name)) client.join(receiptsOf(name)).catch(tolerate)
    joined.add(name)
    return seen
  }
  // Any receipt may be the highest, but only one that was written after a message can be about it.
  for (let before = side.lastSeq + 1, at = Infinity; before > side.firstSeq; before -= PAGE_RECEIPTS) {
    const unread = own.find(({ seq }) => seq > seen)
    if (!unread || at < unread.at - CLOCK_ERROR_MAX_MS) break
    const page = await client.messages(side.name, { before, limit: PAGE_RECEIPTS, stored: true })
    seen = Math.max(seen, ...page.filter(({ sender }) => sender !== me).map(({ value }) => value?.seen).filter(Number.isInteger))
    if (page.length < PAGE_RECEIPTS) break  // This is the beginning, or a change will bring the rest.
    at = page[0].at
  }
  highest.set(name, seen)
  return seen
}

/** Forgets what others have read, for a server that was restored or replaced. */
export function resetReceipts() {
  highest.clear()
  shown.clear()
}

/** Returns the room's read position, with what was shown and is not marked yet. */
export const positionOf = (/** @type {Room} */ { name, position }) => Math.max(position, shown.get(name)?.upto ?? 0)

/**
 * Marks the session as read up to `upto`, also if the member turns to something else meanwhile.
 * @param {string} name @param {number} upto @param {number} theirs the last of those messages that is from another member
 */
export function noteShown(name, upto, theirs) {
  const old = shown.get(name)
  shown.set(name, { upto: Math.max(upto, old?.upto ?? 0), theirs: Math.max(theirs, old?.theirs ?? 0) })
  markInTurn()
}

/** A tab may close at any moment, so this waits only in a session that is busy for a while. */
const markInTurn = serial(async () => {
  if (!shown.size) return
  const now = performance.now()
  marksDoneAt = Math.max(marksDoneAt, now) + MARK_EVERY_MS
  const waitMs = marksDoneAt - now - BURST_MAX_MARKS * MARK_EVERY_MS
  if (waitMs > 0) await new Promise(resolve => setTimeout(resolve, waitMs))
  await markShown()
})

/** Saves the read positions and receipts that are due, without waiting for a turn. */
export const markShown = () => marking = marking.then(async () => {
  for (const [name, { upto, theirs }] of shown) {
    await mark(name, upto, theirs).finally(() => shown.get(name)?.upto === upto && shown.delete(name))
  }
}).catch(tolerate)

/** @param {string} name @param {number} upto @param {number} theirs */
async function mark(name, upto, theirs) {
  const room = await client.room(name)
  if (!room || upto <= room.position) return
  const sendsReceipt = theirs > room.position && !unwritable.has(receiptsOf(name))
  if (sendsReceipt) await client.send(receiptsOf(name), { seen: theirs }, { create: true })
  await client.read(name, upto)
  const side = await client.room(receiptsOf(name))
  if (side && holdsReceipts(side)) await client.read(side.name)  // Then the gateway need not look at these receipts again.
}

/** Returns the outbox without calls and receipts, and discards the receipts that were refused. */
export async function unsentMessages() {
  const entries = await client.outbox()
  for (const { id, room, problem } of entries.filter(isReceipt)) {
    if (problem?.type === "forbidden") unwritable.add(room)
    if (problem) await client.discard(id)
  }
  return entries.filter(entry => entry.room !== undefined && !isReceipt(entry))
}

/** @param {string} name */
export async function leaveReceipts(name) {
  if (await client.room(receiptsOf(name))) await client.leave(receiptsOf(name))
  joined.delete(name)
}
