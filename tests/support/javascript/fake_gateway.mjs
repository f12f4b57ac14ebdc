// A gateway behind a replacement of `fetch`, written from the manual. It needs no sockets, so it runs on a fake clock.

const json = (value, status = 200, headers = {}) => Response.json(value, { status, headers })
export const problem = (status, type) => json({ type: `urn:trilogue:problem:${type}`, detail: type }, status)
const offset = seq => ({ "stream-next-offset": String(seq).padStart(16, "0") })
const untilAborted = signal => new Promise((_, reject) => {
  if (signal.aborted) reject(signal.reason)
  signal.addEventListener("abort", () => reject(signal.reason))
})

/** Makes a response the gateway's own. */
export function marked(response) {
  response.headers.set("trilogue-time", Date.now())
  return response
}

export const tokenOf = (sub, seconds) =>
  `x.${Buffer.from(JSON.stringify({ sub, exp: Date.now() / 1000 + seconds })).toString("base64url")}.x`

export class FakeGateway {
  system = "first"
  rooms = new Map()
  streams = new Set()
  requests = []
  calls = new Map()
  /** May answer a request itself. `serve()` gives the gateway's own response, and `silence()` never resolves. */
  intercept = ({ serve }) => serve()

  fetch = async (url, { method, headers = {}, body, signal }) => {
    const [route, name, ...rest] = url.pathname.split("/").slice(2).map(decodeURIComponent)
    const value = body && JSON.parse(Buffer.from(body))
    const request = { at: Date.now(), method, route, name, rest, query: url.searchParams, headers, value, signal }
    this.requests.push(request)
    const silence = () => untilAborted(signal)
    return Promise.race([silence(), this.intercept({ ...request, serve: () => this.#marked(this.#serve(request)), silence })])
  }

  #marked(response) {
    if (response instanceof Promise) return response.then(later => this.#marked(later))
    return marked(response)
  }

  requested(method, route) {
    return this.requests.filter(request => request.method === method && request.route === route)
  }

  room(name) {
    if (!this.rooms.has(name)) this.rooms.set(name, { first: 1, messages: [], edits: [], producers: new Map(), position: 0 })
    return this.rooms.get(name)
  }

  values(name) {
    return this.room(name).messages.map(message => message.values[0])
  }

  append(name, value, { sender = "bob", headers, isPushed = true } = {}) {
    const { messages } = this.room(name)
    const message = { seq: messages.length + 1, sender, at: Date.now(), values: [value], headers }
    messages.push(message)
    if (isPushed) this.push("messages", { session: name, messages: [message], unread: this.row(name).unread })
    return message.seq
  }

  erase(name, seq) {
    const room = this.room(name)
    const edit = { seq, edit: "erased", values: [] }
    Object.assign(room.messages[seq - 1], edit)
    this.push("edits", { session: name, since: room.edits.length, revision: room.edits.push(edit), edits: [edit] })
  }

  row(session) {
    const { first, messages, edits, position } = this.room(session)
    const unread = messages.slice(position).filter(message => message.sender !== "ann").length
    const seqs = { first_seq: first, last_seq: messages.length }
    return { session, ...seqs, revision: edits.length, life: 0, position, unread, write: true, last: messages.at(-1) ?? null }
  }

  push(name, data) {
    for (const stream of this.streams) stream.write(`event: ${name}\ndata: ${JSON.stringify(data)}\n\n`)
  }

  endStreams() {
    for (const stream of this.streams) stream.end()
  }

  #serve(request) {
    const { method, route, name, headers, value } = request
    if (!route) return new Response(null)
    const claims = headers.authorization && JSON.parse(Buffer.from(headers.authorization.split(".")[1], "base64url"))
    if (claims && claims.exp * 1000 <= Date.now()) return problem(401, "invalid-token")
    if (route === "me") return json({ name: "ann", tokens: true })
    if (route === "sync") return this.#sync(request.signal, request.query.get("cursor"))
    if (route === "actor" || route === "result") return this.#call(request)
    if (route === "signal") this.push("signal", { session: name, sender: "ann", value })
    if (route === "read") return this.#read(value)
    if (method === "PUT") this.room(name)
    if (route !== "stream" || method === "PUT") return new Response(null, { status: 204 })
    if (!this.rooms.has(name)) return problem(404, "not-found")
    return method === "POST" ? this.#post(request) : this.#get(request)
  }

  #read(positions) {
    const isQueued = Object.values(positions).some(position => position?.seq !== undefined)
    for (const [name, position] of Object.entries(positions)) {
      this.room(name).position = position?.seq ?? position
      this.push("rooms", [this.row(name)])
    }
    const seqs = Object.fromEntries(Object.keys(positions).map(name => [name, this.room(name).position]))
    return isQueued ? json(seqs) : new Response(null, { status: 204 })
  }

  #post({ name, headers, value: [value] }) {
    const { producers } = this.room(name)
    const seqs = producers.get(headers["producer-id"]) ?? []
    const number = Number(headers["producer-seq"])
    if (number > seqs.length) return problem(409, "producer-gap")
    if (number < seqs.length) return new Response(null, { status: 204, headers: offset(seqs[number]) })
    const seq = this.append(name, value, { sender: "ann", headers: JSON.parse(headers["message-headers"]) })
    producers.set(headers["producer-id"], [...seqs, seq])
    return new Response(null, { headers: offset(seq) })
  }

  #get({ name, query }) {
    const { first, messages, edits } = this.room(name)
    if (query.get("view") === "edits") {
      const headers = { "stream-revision": edits.length, "stream-up-to-date": true }
      return json(edits.slice(Number(query.get("revision"))), 200, headers)
    }
    const earlier = messages.filter(({ at }) => !query.has("since") || at <= Date.parse(query.get("since")))
    const after = query.get("offset") === "now" || query.has("since") ? earlier.length : Number(query.get("offset"))
    if (after < first - 1) return json({ type: "urn:trilogue:problem:trimmed" }, 410, { "stream-first-offset": first - 1 })
    const page = messages.slice(after, after + Math.min(7, Number(query.get("limit"))))
    return json(page, 200, offset(after + page.length))
  }

  /** A call returns its arguments. The method `slow` returns only once the test has set its `result`. */
  async #call({ route, rest, headers, value }) {
    if (route === "result") {
      await new Promise(resolve => setTimeout(resolve, 2000))
      const { result } = [...this.calls.values()][rest[1] - 1]
      return result === undefined ? json({ seq: Number(rest[1]) }, 202) : json(result)
    }
    const key = headers["idempotency-key"]
    if (!this.calls.has(key)) this.calls.set(key, { seq: this.calls.size + 1, result: rest[1] === "slow" ? undefined : value })
    const { seq, result } = this.calls.get(key)
    return result === undefined ? json({ seq }, 202) : json(result)
  }

  #sync(signal, cursor) {
    let controller
    const body = new ReadableStream({ start: given => controller = given })
    const heartbeat = setInterval(() => stream.write(":\n\n"), 5000)
    const stream = {
      /** While this is a list, the text is held back in it. */
      held: undefined,
      write(text) {
        if (stream.held) return stream.held.push(text)
        const bytes = Buffer.from(text)  // Chunks end anywhere, also within a character.
        for (const part of [bytes.subarray(0, bytes.length >> 1), bytes.subarray(bytes.length >> 1)]) controller.enqueue(part)
      },
      end: error => {
        clearInterval(heartbeat)
        if (!this.streams.delete(stream)) return
        if (error) controller.error(error)
        else controller.close()
      },
    }
    signal.addEventListener("abort", () => stream.end(signal.reason))
    this.streams.add(stream)
    const rows = [...this.rooms.keys()].map(name => this.row(name))
    for (const [name, data] of [["hello", { member: "ann", system: this.system }], ["rooms", rows], ["ready", {}]]) {
      stream.write(`event: ${name}\ndata: ${JSON.stringify(data)}\n\n`)
    }
    if (cursor !== null) {
      stream.write('event: polled\ndata: {"cursor": ""}\n\n')
      stream.end()
    }
    return new Response(body, { headers: { "content-type": "text/event-stream" } })
  }
}
