// Who the member is: the saved name and token, and the dialog for signing in.

import { $, fragment, onSubmit, say } from "./dom.js"
import { claimsOf } from "./trilogue/tokens.js"

const ANSWER_MAX_MS = 10_000
const RETRY_MS = 2000
const NO_CONNECTION = "There is no connection. Trying again…"
const OWNER = "owner"
const HOME = `trilogue ${new URL(".", import.meta.url).pathname}`

const tokenKey = (/** @type {string} */ name) => `${HOME} token ${name}`
/** The key of the sessions in a member's history. It exists for as long as this browser may have any data of that member. */
export const placesKey = (/** @type {string} */ name) => `${HOME} places ${name}`
const hasToken = (/** @type {string} */ name) => localStorage.getItem(tokenKey(name)) !== null
const namesWith = (/** @type {(name: string) => string} */ keyOf) =>
  Object.keys(localStorage).filter(key => key.startsWith(keyOf(""))).map(key => key.slice(keyOf("").length))
const lastMember = sessionStorage.getItem(HOME) ?? localStorage.getItem(HOME) ?? ""

/** Each tab keeps its own member, or "" for nobody. A new tab starts as the member who signed in last. */
export const me = hasToken(lastMember) ? lastMember : ""
if (lastMember) sessionStorage.setItem(HOME, me)
if (me && !localStorage.getItem(placesKey(me))) localStorage.setItem(placesKey(me), "[]")

/** Fires "token" when any tab saves a new token for this member, and "signout" when another tab signs the member out. */
export const account = new EventTarget()
export const isSignedIn = () => hasToken(me)
export const savedToken = () => localStorage.getItem(tokenKey(me)) ?? ""
/** Whether the token is one of the system's owner, who may sign in under any name. */
export const isOwners = (/** @type {string} */ token) => claimsOf(token).trilogue === OWNER
export const saveToken = (/** @type {string} */ name, /** @type {string} */ token) => localStorage.setItem(tokenKey(name), token)
let isRenewing = false
let retry = 0

addEventListener("storage", ({ key, newValue }) => {
  if (key === tokenKey(me) || key === null) account.dispatchEvent(new Event(newValue === null ? "signout" : "token"))
})

export function signOut() {
  sessionStorage.setItem(HOME, "")  // Without it, the tab would become whoever has signed in last.
  if (localStorage.getItem(HOME) === me) localStorage.removeItem(HOME)
  localStorage.removeItem(tokenKey(me))
}

/** Returns the members who have signed out, but whose data may still be here. */
export const namesSignedOut = () => namesWith(placesKey).filter(name => !hasToken(name))
export const finishSignOut = (/** @type {string} */ name) => localStorage.removeItem(placesKey(name))

/** Returns the other members who have signed in by name alone, as earlier releases allowed. */
export const namesWithoutToken = () => namesWith(tokenKey).filter(name => name !== me && !localStorage.getItem(tokenKey(name)))

/**
 * A request without the client, whose storage belongs to one member.
 * @param {string} method @param {string} path @param {string} token
 */
async function ask(method, path, token) {
  const headers = { authorization: `Bearer ${token}` }
  const answer = await fetch(path, { method, headers, cache: "no-store", signal: AbortSignal.timeout(ANSWER_MAX_MS) }).catch(() => null)
  if (!answer) throw new Error(NO_CONNECTION)
  if (answer.ok) return answer.json()
  const problem = await answer.json().catch(() => null)
  throw new Error(problem?.detail ?? `The server answered ${answer.status}.`)
}

/**
 * Exchanges an owner's token for one under another name.
 * @param {string} name @param {string} token @returns {Promise<string>}
 */
export const tokenFor = async (name, token) => (await ask("POST", `v1/token/${encodeURIComponent(name)}`, token)).token

/** @param {string} text a token, or a link that has one @param {string | null} [wanted] the name that an owner asks for */
async function signIn(text, wanted, isRetry = false) {
  clearTimeout(retry)
  try {
    let token = new URLSearchParams(text.split("#")[1]).get("token") ?? text
    // `fetch` would refuse such a header in the same way as it reports a lost connection.
    if (!/^[!-~]+$/.test(token)) throw new Error("This is not a token. A token has only ASCII characters, and no spaces.")
    if (claimsOf(token).sub === OWNER) wanted ||= me  // A new link keeps the member, whose messages may be waiting.
    if (wanted && isOwners(token)) token = await tokenFor(wanted, token)
    const { name } = await ask("GET", "v1/me", token)
    if (isRenewing && name !== me) signOut()  // Another person is at this browser, and the next page deletes what is left.
    for (const storage of [sessionStorage, localStorage]) storage.setItem(HOME, name)
    saveToken(name, token)
    if (name !== me) await new Promise(() => location.reload())  // never resolves, so nothing more runs as the old member
    $("sign-in").close()
    account.dispatchEvent(new Event("token"))
  } catch (error) {
    const { message } = /** @type {Error} */ (error)
    askForToken()
    if (!isRetry) $("sign-in-text").value = text
    say("sign-in-problem", message)
    if (message !== NO_CONNECTION) return
    clearTimeout(retry)
    retry = setTimeout(() => {
      if ($("sign-in").open && $("sign-in-text").value === text) signIn(text, wanted, true)
      else say("sign-in-problem", "")
    }, RETRY_MS)
  }
}

export function askForToken() {
  if ($("sign-in").open) return
  say("sign-in-problem", me ? "Your token is no longer valid. Messages that wait are kept." : "")
  onSubmit("sign-in", () => signIn($("sign-in-text").value.trim()))
  $("sign-in-text").value = ""
  $("sign-in-cancel").hidden = $("sign-in-out").hidden = !me
  $("sign-in-cancel").onclick = () => $("sign-in").close()
  $("sign-in").onclose = () => me || askForToken()
  $("sign-in").showModal()
}

/**
 * Asks for a new token once the gateway refuses the saved one. The question goes away if another tab answers it.
 * @param {import("./trilogue.js").State} state
 */
export function renewIfNeeded(state) {
  if (state === "unauthorized" && !isRenewing) askForToken()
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
  const name = rest.get("name")
  if (!token) return
  rest.delete("token")
  rest.delete("name")
  history.replaceState(null, "", `#${rest}`)
  await signIn(token, name)
}
