// Who the member is: the saved name and token, and the dialog for signing in.

import { $, fragment, onSubmit, say } from "./dom.js"

const ANSWER_MAX_MS = 10_000
const GREET_AGAIN_MS = 3000
const HOME = `trilogue ${new URL(".", import.meta.url).pathname}`

/** Each tab keeps its own member, or "" for nobody. A new tab starts as the member who signed in last. */
export const me = sessionStorage.getItem(HOME) ?? localStorage.getItem(HOME) ?? ""
if (me) sessionStorage.setItem(HOME, me)

/** Fires "token" when any tab saves a new token for this member, and "signout" when another tab signs the member out. */
export const account = new EventTarget()
const tokenKey = (/** @type {string} */ name) => `${HOME} token ${name}`
export const savedToken = () => localStorage.getItem(tokenKey(me)) ?? ""
let isRenewing = false

addEventListener("storage", ({ key, newValue }) => {
  if (key === tokenKey(me)) account.dispatchEvent(new Event(newValue === null ? "signout" : "token"))
})

export function signOut() {
  sessionStorage.removeItem(HOME)
  if (localStorage.getItem(HOME) === me) localStorage.removeItem(HOME)
  localStorage.removeItem(tokenKey(me))
}

/**
 * Asks the gateway whom these headers name. This comes before the client, whose storage belongs to one member.
 * @param {Record<string, string>} headers
 * @returns {Promise<{name: string, tokens: boolean}>}
 */
async function identify(headers) {
  const answer = await fetch("v1/me", { headers, cache: "no-store", signal: AbortSignal.timeout(ANSWER_MAX_MS) }).catch(() => null)
  if (!answer) throw new Error("There is no connection.")
  if (answer.ok) return answer.json()
  const problem = await answer.json().catch(() => null)
  throw new Error(problem?.detail ?? `The server answered ${answer.status}.`, { cause: answer.status })
}

/**
 * @param {boolean} isToken whether `text` is a token or a name
 * @param {string} text
 */
async function signIn(isToken, text) {
  try {
    const { name } = await identify(isToken ? { authorization: `Bearer ${text}` } : { "trilogue-sender": encodeURIComponent(text) })
    for (const storage of [sessionStorage, localStorage]) storage.setItem(HOME, name)
    localStorage.setItem(tokenKey(name), isToken ? text : "")
    if (name !== me) await new Promise(() => location.reload())  // never resolves, so nothing more runs as the old member
    $("sign-in").close()
    account.dispatchEvent(new Event("token"))
  } catch (error) {
    askWho(isToken)
    $("sign-in-text").value = text
    say("sign-in-problem", /** @type {Error} */ (error).message)
  }
}

/** @param {boolean} needsToken */
function askWho(needsToken) {
  if ($("sign-in").open) return
  say("sign-in-label", needsToken ? "Paste your token" : "Your name")
  say("sign-in-problem", me ? "Your token is no longer valid. Messages that wait are kept." : "")
  onSubmit("sign-in", () => signIn(needsToken, $("sign-in-text").value.trim()))
  $("sign-in-text").value = ""
  $("sign-in").onclose = () => me || askWho(needsToken)
  $("sign-in").showModal()
}

/**
 * Asks for a new token once the gateway refuses the saved one. The question goes away if another tab answers it.
 * @param {import("./trilogue.js").State} state
 */
export function renewIfNeeded(state) {
  if (state === "unauthorized" && !isRenewing) askWho(true)
  if (state === "online" && isRenewing) $("sign-in").close()
  if (state === "unauthorized" || state === "online") isRenewing = state === "unauthorized"
}

account.addEventListener("token", () => {
  $("sign-in").close()
  isRenewing = false
})

/** Signs in with the token in the URL, if there is one. */
export async function takeToken() {
  const rest = fragment()
  const token = rest.get("token")
  if (!token) return
  rest.delete("token")
  history.replaceState(null, "", `#${rest}`)
  await signIn(true, token)
}

/** Asks a new visitor for a token or a name, depending on whether the gateway has a key. */
export async function greet() {
  try {
    askWho((await identify({})).tokens)
  } catch (error) {
    if (/** @type {Error} */ (error).cause === 401) return askWho(true)
    say("connection", /** @type {Error} */ (error).message)
    setTimeout(greet, GREET_AGAIN_MS)
  }
}
