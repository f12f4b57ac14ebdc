// Requests to the gateway, the member's credentials, and the connection state.

const SILENCE_MAX_MS = 25_000  // the gateway sends a comment every 15 s
const RETRY_AFTER_MS = [1000, 3000, 5000]

export const HOME = `trilogue ${new URL(".", import.meta.url).pathname}`
// Each tab keeps its own member. A new tab starts as the member who signed in last.
export const me = sessionStorage.getItem(HOME) ?? localStorage.getItem(HOME)
if (me) sessionStorage.setItem(HOME, me)

export function signIn(name, token) {
  for (const storage of [sessionStorage, localStorage]) storage.setItem(HOME, name)
  localStorage.setItem(`${HOME} token ${name}`, token)
}

export function signOut() {
  for (const storage of [sessionStorage, localStorage]) storage.removeItem(HOME)
  localStorage.removeItem(`${HOME} token ${me}`)
}

export const credentials = (name, token) =>
  token ? { authorization: `Bearer ${token}` } : { "trilogue-sender": encodeURIComponent(name ?? "anonymous") }

export const connection = Object.assign(new EventTarget(), { state: "connecting" })

function report(state) {
  if (state === connection.state) return
  connection.state = state
  connection.dispatchEvent(new Event("change"))
}

/** A failed request. `status` is 0 if there was no response. `refused` means that retrying will not help. */
export class Failure extends Error {
  constructor(message, { status = 0, headers = new Headers() } = {}) {
    super(message)
    Object.assign(this, { status, headers, refused: status >= 400 && status < 500 && ![401, 408, 429].includes(status) })
  }
}

/** Yields the response's headers, then its text in chunks. */
async function* exchange(method, path, { json, headers, signal, as } = {}) {
  const end = new AbortController()
  async function heard(promise) {
    const timer = setTimeout(() => end.abort(), SILENCE_MAX_MS)
    try {
      return await promise
    } catch {
      if (!signal?.aborted) report("offline")
      throw new Failure("There is no connection.")
    } finally {
      clearTimeout(timer)
    }
  }
  as ??= credentials(me, localStorage.getItem(`${HOME} token ${me}`))
  const answer = await heard(fetch(path, {
    method,
    headers: { "content-type": "application/json", ...as, ...headers },
    body: JSON.stringify(json),
    cache: "no-store",  // erased text must not stay in the HTTP cache
    signal: signal ? AbortSignal.any([signal, end.signal]) : end.signal,
  }))
  report(answer.status === 401 ? "unauthorized" : answer.status === 429 || answer.status >= 500 ? "busy" : "online")
  if (!answer.ok) {
    const problem = await heard(answer.json().catch(() => null))
    throw new Failure(problem?.detail ?? problem?.title ?? `The server answered ${answer.status}.`, answer)
  }
  const reader = answer.body?.pipeThrough(new TextDecoderStream()).getReader()
  try {
    yield answer.headers
    for (let part; reader && !(part = await heard(reader.read())).done;) yield part.value
  } finally {
    end.abort()
  }
}

export async function ask(method, path, options) {
  const parts = exchange(method, path, options), { value: headers } = await parts.next()
  let text = ""
  for await (const part of parts) text += part
  return { headers, json: text ? JSON.parse(text) : null }
}

/** Yields [name, data] for each server-sent event. EventSource can neither send a token nor detect a dead connection. */
export async function* events(path, signal) {
  const parts = exchange("GET", path, { signal })
  await parts.next()
  let rest = ""
  for await (const part of parts) {
    const blocks = (rest + part).split("\n\n")
    rest = blocks.pop()
    for (const lines of blocks.map(block => block.split("\n"))) {
      const field = name => lines.filter(line => line.startsWith(name)).map(line => line.slice(name.length)).join("\n")
      if (field("data:")) yield [field("event:").trim(), JSON.parse(field("data:"))]
    }
  }
}

/** Waits for `ms`, or until one of the [target, event name] pairs fires. */
export function pause(ms, ...wakers) {
  const over = new AbortController()
  return new Promise(resolve => {
    setTimeout(resolve, ms)
    for (const [from, name] of [[window, "online"], ...wakers]) from.addEventListener(name, resolve, { signal: over.signal })
  }).then(() => over.abort())
}

export const backOff = (failures, ...wakers) => pause(RETRY_AFTER_MS[failures] ?? RETRY_AFTER_MS.at(-1), ...wakers)

/** For `catch`: ignores failed requests, which the connection state already shows. Any other error is a bug. */
export function tolerate(error) {
  if (!(error instanceof Failure) && error.name !== "AbortError") reportError(error)
}
