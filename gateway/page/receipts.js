// Read receipts. Read positions are private, so members tell each other what they have read in the side session NAME/seen.

/** @import { Entry, Room } from "./trilogue.js" */
import { account, me } from "./account.js"
import { client, tolerate } from "./database.js"

const SUFFIX = "/seen"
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
const isReceipt = (/** @type {Entry} */ { room, value }) => isForReceipts(room ?? "") && Number.isInteger(value?.seen)

/**
 * Returns the last seq that another member has read. It joins the side session, so that the stream brings new receipts.
 * @param {string} name
 */
export async function seenByOthers(name) {
  const side = receiptsOf(name)
  if (!await client.room(side)) {
    if (!joined.has(side)) client.join(side).catch(tolerate)
    joined.add(side)
    return 0
  }
  const seqs = (await client.messages(side, { stored: true })).filter(({ sender }) => sender !== me).map(({ value }) => value?.seen)
  return Math.max(0, ...seqs.filter(Number.isInteger))
}

/**
 * @param {string} name
 * @param {number} seq
 */
export async function sendReceipt(name, seq) {
  if (!unwritable.has(receiptsOf(name))) await client.send(receiptsOf(name), { seen: seq }, { create: true })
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
  joined.delete(receiptsOf(name))
}
