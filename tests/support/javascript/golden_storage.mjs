// What a release's client leaves in its storage, and how a later client continues from there. It runs in Node and in browsers.
//
// The names of rooms and actors say what the network does with them. All names begin with a scope, so that the golden files of
// several releases and storages can share one system.

const POLL_MS = 20
const RESUMED_AFTER_MS = 3600_000  // The keys of the attempted calls are still valid.
const AWKWARD_VALUES = ["李 \"quoted\"\n\u0000", [1, [2]], null, { id: "not an entry's id", price: 1.5 }]
const realFetch = fetch

async function until(condition) {
  while (!await condition()) await new Promise(resolve => setTimeout(resolve, POLL_MS))
}

async function tokenOf(url, ownersToken, name) {
  const request = { method: "POST", headers: { authorization: `Bearer ${ownersToken}` } }
  return (await (await realFetch(`${url}/v1/token/${encodeURIComponent(name)}`, request)).json()).token
}

/** Replaces `fetch`. It records the changes that reach the gateway, so that a test can repeat them on a new system. */
class Network {
  requests = []
  attempted = new Set()
  isLossy = false
  hasStream = true

  constructor() {
    globalThis.fetch = (url, options) => this.#fetch(new URL(url), options)
  }

  async #fetch(url, options = {}) {
    const path = decodeURIComponent(url.pathname)
    const isFirst = !this.attempted.has(path)
    if (this.isLossy) this.attempted.add(path)
    const losesResponse = this.isLossy && isFirst && path.includes("lost-response")
    const losesRequest = !this.hasStream || (this.isLossy && path.includes("lost-"))
    if (losesRequest && !losesResponse) throw new TypeError("lost request")
    const request = new Request(url, options)
    const body = [...new Uint8Array(await request.arrayBuffer())]
    const response = await realFetch(url, options)
    if (request.method !== "GET" && response.ok) {
      const headers = Object.fromEntries(request.headers)
      this.requests.push({ method: request.method, path: url.pathname, headers, body: btoa(String.fromCharCode(...body)) })
    }
    if (losesResponse) throw new TypeError("lost response")
    return response
  }

  untilAttempted(...endings) {
    return until(() => endings.every(ending => [...this.attempted].some(path => path.endsWith(ending))))
  }
}

/** Uses a client, and notes what the server must have in the end. */
class User {
  messages = {}
  notes = {}
  positions = {}
  client

  constructor(url, scope) {
    this.url = url
    this.named = name => `${scope} ü/${name}`
  }

  async send(room, value, options) {
    (this.messages[this.named(room)] ??= []).push(value)
    await this.client.send(this.named(room), value, options)
  }

  /** `kind` is "call" or "start". Its promise rejects when the client is closed. */
  async note(kind, id, method, text) {
    (this.notes[this.named(id)] ??= []).push(text)
    this.client[kind]("Notebook", this.named(id), method, { text }).catch(() => {})
    await until(async () => (await this.client.outbox()).some(entry => entry.value?.text === text))
  }

  async join(room) {
    this.positions[this.named(room)] = 0
    await this.client.join(this.named(room))
  }

  async read(room, seq) {
    this.positions[this.named(room)] = seq
    await this.client.read(this.named(room), seq)
  }

  async asBob(method, room, type, body) {
    const headers = { "content-type": type, authorization: `Bearer ${await this.tokenOf("bob")}`, ...(body && { "message-headers": '{"mood":"fine"}' }) }
    const response = await fetch(`${this.url}/v1/stream/${encodeURIComponent(this.named(room))}`, { method, headers, body })
    if (!response.ok) throw new Error(await response.text())
  }
}

/** Leaves copies of messages with edits, headers and bytes, producers that have been used, and a refused message. */
async function receive(user) {
  const { client, named } = user
  await user.asBob("PUT", "kitchen", "application/json")
  for (const text of ["tea?", "or coffee?"]) await user.asBob("POST", "kitchen", "application/json", JSON.stringify(text))
  await user.asBob("PUT", "photos", "application/octet-stream")
  await user.asBob("POST", "photos", "application/octet-stream", new Uint8Array([0, 255, 128]))
  await client.create(named("garden"))
  for (const text of ["a typo", "a secret"]) await client.send(named("kitchen"), text)
  for (const room of ["lost-request", "lost-response", "lost-response, not joined"]) {
    await user.send(room, "delivered", { create: true })
  }
  client.on("refused", () => {})
  await user.send("missing", "refused")
  await client.synced()
  await client.edit(named("kitchen"), 3, "corrected")
  await client.erase(named("kitchen"), 4)
  for (const room of ["kitchen", "photos", "lost-request", "lost-response"]) await user.join(room)
  await client.synced()
  for (const room of await client.rooms()) await client.messages(room.name)
  await user.read("photos", 1)
  await client.synced()
}

/** Leaves a stored call without a result, and attempted calls with others behind them. A first attempt needs the stream. */
async function leaveCalls(user, network) {
  await user.note("call", "waiting", "add_later", "stored")
  await network.untilAttempted("waiting/1")
  for (const id of ["lost-request", "lost-response"]) {
    await user.note("call", id, "add", `attempted, ${id}`)
    await user.note("start", id, "add", `started, ${id}`)
    await user.note("call", id, "add", `never attempted, ${id}`)
  }
  await network.untilAttempted("lost-request/add", "lost-response/add")
  await until(() => network.requests.some(request => request.path.endsWith("lost-response/add")))
}

/** Leaves attempted messages with others behind them, a join and a read position. A stream would confirm the stored ones. */
async function leaveMessages(user, network) {
  const before = network.requests.length
  for (const room of ["lost-request", "lost-response", "lost-response, not joined"]) {
    for (const value of ["attempted", ...AWKWARD_VALUES]) await user.send(room, value)
  }
  await user.send("new", "creates its room", { create: true })
  await user.join("garden")
  await user.read("kitchen", 1)
  await network.untilAttempted("lost-request", "new")
  await until(() => network.requests.length === before + 2)
}

async function shownOffline(client) {
  const rooms = {}
  for (const room of await client.rooms()) {
    rooms[room.name] = { ...room, messages: await client.messages(room.name, { stored: true }) }
  }
  return JSON.parse(JSON.stringify({ rooms, outbox: await client.outbox() }))
}

/** Fills the storage, and returns the record that `resume` and the test need. */
export async function store(connect, { url, storage, token }, scope) {
  const network = new Network()
  const user = new User(url, scope)
  const member = `Zoë-${scope}`
  user.tokenOf = name => tokenOf(url, token, name)
  const own = await user.tokenOf(member), getToken = () => own
  user.client = await connect({ url, storage, member, getToken })
  await receive(user)
  network.isLossy = true
  await leaveCalls(user, network)
  await user.client.close()

  network.hasStream = false
  user.client = await connect({ url, storage, member, getToken })
  await leaveMessages(user, network)
  const offline = await shownOffline(user.client)
  await user.client.close()
  const { messages, notes, positions } = user
  return { member, writtenAtMs: Date.now(), requests: network.requests, offline, messages, notes, positions }
}

/** Opens the storage offline, then goes online, and sends "later" to each room. Returns what the user sees. */
export async function resume(connect, { url, storage, token }, { member, writtenAtMs, messages }) {
  const own = await tokenOf(url, token, member), getToken = () => own
  const realNow = Date.now
  const shiftMs = writtenAtMs + RESUMED_AFTER_MS - realNow()
  Date.now = () => realNow() + shiftMs
  globalThis.fetch = () => Promise.reject(new TypeError("offline"))
  const client = await connect({ url, storage, member, getToken })
  const delivered = []
  client.on("delivered", detail => delivered.push(detail))
  const offline = await shownOffline(client)

  globalThis.fetch = realFetch
  client.reconnect()
  for (const { id, room } of offline.outbox.filter(entry => entry.problem)) {
    await client.create(room)
    await client.retry(id)
  }
  for (const room of Object.keys(messages)) await client.send(room, "later")
  await client.synced()
  await until(async () => (await client.outbox()).every(entry => entry.problem))
  const outbox = await client.outbox()
  await client.close()

  const otherDevice = await connect({ url, storage: "memory", member, getToken })
  await otherDevice.synced()
  const positions = Object.fromEntries((await otherDevice.rooms()).map(room => [room.name, room.position]))
  await otherDevice.close()
  return { offline, delivered, outbox, positions }
}
