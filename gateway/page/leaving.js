// Signing out, which leaves nothing of the member in this browser.

import { finishSignOut, isSignedIn, me, namesSignedOut, signOut } from "./account.js"
import { client, url } from "./database.js"
import { confirmed } from "./dom.js"
import { isReceipt, markShown } from "./receipts.js"
import { connect, TrilogueError } from "./trilogue.js"

const SENDING_MAX_MS = 2000
const ERASE_MAX_ATTEMPTS = 5

/** @type {Promise<void> | undefined} */
let leaving

/** Sends what it can, and asks before it discards the rest. */
export async function askAndSignOut() {
  await markShown()
  const late = new Promise(resolve => setTimeout(resolve, SENDING_MAX_MS))
  if (client.state === "online") await Promise.race([client.synced().catch(() => {}), late])
  const unsent = (await client.outbox()).filter(entry => !isReceipt(entry))
  const count = unsent.length === 1 ? "1 message is" : `${unsent.length} messages are`
  if (unsent.length && !await confirmed("Sign out?", `${count} not sent, and will be lost.`, "Discard and sign out")) return
  for (const { id } of unsent) await client.discard(id)
  signOut()
  await leaveIfSignedOut()
}

/** Ends this tab's page, also if another tab or the console has signed the member out. */
export async function leaveIfSignedOut() {
  if (!isSignedIn()) await (leaving ??= leave())
}

async function leave() {
  signOut()
  document.body.hidden = true
  history.replaceState(null, "", location.pathname + location.search)
  await client.close().catch(() => {})  // It would report the refusals of messages that are discarded.
  await erase(me).finally(() => location.reload())
}

/** Completes the sign-outs that no tab of this page has lived through. */
export async function eraseSignedOut() {
  for (const member of namesSignedOut()) await erase(member).catch(reportError)
}

/**
 * Deletes a member's database. Unsent messages stay if nobody was asked about them, as after a sign-out in the console.
 * @param {string} member
 */
async function erase(member) {
  for (let attempts = 1; ; attempts++) {
    try {
      if (await forget(member)) await deleteDatabase(`trilogue client ${url} ${member}`)
      return finishSignOut(member)
    } catch (error) {
      const isOvertaken = error instanceof TrilogueError && error.type === "closed"  // by a tab that does the same
      if (!isOvertaken || attempts === ERASE_MAX_ATTEMPTS) throw error
    }
  }
}

/**
 * Returns whether no unsent message is left.
 * @param {string} member
 */
async function forget(member) {
  const last = await connect({ url, member, getToken: () => "" })
  try {
    last.on("error", () => {})
    const entries = await last.outbox()
    for (const { id } of entries.filter(isReceipt)) await last.discard(id)
    return entries.every(isReceipt)
  } finally {
    await last.close({ forget: true })
  }
}

/**
 * If a frozen tab blocks the deletion, the browser completes it once that tab lets go.
 * @param {string} name
 */
const deleteDatabase = name => new Promise((resolve, reject) => {
  const request = indexedDB.deleteDatabase(name)
  request.onsuccess = request.onblocked = resolve
  request.onerror = () => reject(request.error)
})
