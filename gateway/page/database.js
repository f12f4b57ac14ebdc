// The page's client, and the reads from its storage. The client stores, retries and synchronizes; the page only draws.

import { account, isOwners, me, namesWithoutToken, savedToken, saveToken, tokenFor } from "./account.js"
import { connect, TrilogueError } from "./trilogue.js"

/** @type {import("./trilogue.js").Client} */
export let client

export const url = new URL(".", import.meta.url)

export async function open() {
  client = await connect({ url, member: me, getToken: savedToken })
  account.addEventListener("token", () => client.reconnect())
  client.on("state", state => state === "online" && sendForOthers())
}

/** Sends what this browser still has of members without a token, because nobody can sign in by name to do that. */
const sendForOthers = serial(async () => {
  if (!isOwners(savedToken())) return
  for (const member of namesWithoutToken()) {
    const token = await tokenFor(member, savedToken()).catch(() => "")
    if (!token) continue  // The next connection tries again.
    const other = await connect({ url, member, getToken: () => token })
    await other.synced().finally(() => other.close())
    saveToken(member, token)
  }
})

/**
 * Returns the stored messages from seq `from` to seq `to`. The client fetches the missing ones, and then reports a change.
 * @param {string} name
 * @param {number} from
 * @param {number} to
 */
export const messages = async (name, from, to) =>
  from > to ? [] : client.messages(name, { before: to + 1, limit: to - from + 1, stored: true })

/**
 * For `catch`: ignores failed requests, which the connection state already shows. Any other error is a bug.
 * @param {unknown} error
 */
export function tolerate(error) {
  if (!(error instanceof TrilogueError)) reportError(error)
}

/**
 * Runs `work` once, when the client next gets online.
 * @param {() => void} work
 */
export function onceOnline(work) {
  const stop = client.on("state", state => {
    if (state !== "online") return
    stop()
    work()
  })
}

/**
 * Serializes calls to `work`. Calls made during a run, or within `pauseMs` after it, are coalesced into one more run.
 * @param {() => Promise<unknown>} work
 */
export function serial(work, pauseMs = 0) {
  let isRunning = false
  let isDue = false
  return async () => {
    isDue = true
    if (isRunning) return
    isRunning = true
    while (isDue) {
      isDue = false
      await work().catch(tolerate)
      if (pauseMs) await new Promise(resolve => setTimeout(resolve, pauseMs))
    }
    isRunning = false
  }
}
