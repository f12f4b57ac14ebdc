// The public calls. trilogue.d.ts documents them.

/** @import { Client as PublicClient, Events, Options, Storage } from "../trilogue.js" */

import { checkJson, checkName, checkOptions, checkUrl, checkWhole } from "./arguments.js"
import { CallHandle } from "./call_handle.js"
import { fetchEdits } from "./chores.js"
import { Engine } from "./engine.js"
import { closedError, TrilogueError } from "./errors.js"
import { checkFeatures } from "./features.js"
import { pathOf } from "./gateway.js"
import { newId } from "./ids.js"
import { IndexedDbStorage } from "./indexeddb_storage.js"
import { MemoryStorage } from "./memory_storage.js"
import { publicMessage } from "./messages.js"
import * as outbox from "./outbox.js"
import { sendBeforeLeaving } from "./positions.js"
import * as rooms from "./rooms.js"
import { Tokens } from "./tokens.js"

const PAGE_MESSAGES = 50
const PAGE_MEMBERS = 100
const LEAVES_MAX = 1000
const OPTIONS = ["url", "getToken", "member", "storage"]

/** @param {Options["storage"]} choice @param {URL} root @param {string} member @returns {Storage} */
function storageOf(choice, root, member) {
  const storage = choice ?? (globalThis.indexedDB ? "indexeddb" : "memory")
  if (storage === "memory") return new MemoryStorage()
  if (storage === "indexeddb" && globalThis.indexedDB) return new IndexedDbStorage(`trilogue client ${root} ${member}`)
  if (typeof storage === "object" && typeof storage.transaction === "function") return storage
  throw new TypeError('storage must be "memory", an object with a method `transaction`, or in a browser "indexeddb"')
}

/** @type {typeof import("../trilogue.js").connect} */
export async function connect(options) {
  if (typeof options !== "object" || !options) throw new TypeError("connect takes an object, such as { url, getToken }")
  const { url, getToken, member, storage } = checkOptions(options, OPTIONS)
  checkFeatures()
  const root = checkUrl(url)
  if (typeof getToken !== "function") {
    throw new TypeError("getToken must be a function that returns a token, such as the one that `trilogue tokens http` prints")
  }
  if (member !== undefined && (typeof member !== "string" || !member)) throw new TypeError("member must be a name")
  const tokens = new Tokens(getToken, member)
  if (!tokens.member) await tokens.headers()
  const engine = new Engine(root, tokens, storageOf(storage, root, tokens.member))
  await engine.start()
  return new Client(engine)
}

/** @implements {PublicClient} */
class Client {
  #engine
  #database
  #gateway
  /** The last leaves, each until the room is read again. @type {Map<string, Promise<unknown>>} */
  #leaves = new Map()

  /** @param {Engine} engine */
  constructor(engine) {
    this.#engine = engine
    this.#database = engine.database
    this.#gateway = engine.gateway
  }

  get member() {
    return this.#gateway.tokens.member
  }

  get state() {
    return this.#engine.state
  }

  get problem() {
    return this.#engine.problem ?? null
  }

  /** @param {Parameters<PublicClient["rooms"]>[0]} range */
  async rooms(range = {}) {
    const { after, limit = Number.MAX_SAFE_INTEGER, hidden = false } = checkOptions(range, ["after", "limit", "hidden"])
    if (after !== undefined) checkName(after?.name, "the name of the room `after`")
    return this.#engine.roomList.get({ after, limit: checkWhole(limit, "limit", 1), hidden: Boolean(hidden) })
  }

  /** @param {string} room @param {{ muted?: boolean, hidden?: boolean }} settings */
  async setRoom(room, settings) {
    await this.#gateway.ask("POST", pathOf("rooms", checkName(room)), { value: checkOptions(settings, ["muted", "hidden"]) })
  }

  /** @param {string} room @param {{ after?: string, limit?: number }} range */
  async members(room, range = {}) {
    const { after = "", limit = PAGE_MEMBERS } = checkOptions(range, ["after", "limit"])
    const query = `joined=true&limit=${checkWhole(limit, "limit", 1)}&after=${after && encodeURIComponent(checkName(after, "after"))}`
    /** @type {any[]} */
    const members = (await this.#gateway.ask("GET", `${pathOf("members", checkName(room))}?${query}`)).json
    return members.map(({ unread_capped: unreadCapped, last_seen: lastSeen, ...fields }) => ({ ...fields, unreadCapped, lastSeen }))
  }

  /** @param {string} name */
  async room(name) {
    const room = await this.#database.read(tx => rooms.getRoom(tx, checkName(name)))
    return room ? rooms.publicRoom(room) : null
  }

  /** @param {string} room */
  async messages(room, { before = Number.MAX_SAFE_INTEGER, limit = PAGE_MESSAGES, stored = false } = {}) {
    const range = { before: checkWhole(before, "before", 1), limit: checkWhole(limit, "limit", 0) }
    const { history } = this.#engine
    const messages = await (stored ? history.stored(checkName(room), range) : history.complete(checkName(room), range))
    return messages.map(message => publicMessage(room, message))
  }

  /** @param {string} room @param {unknown} value */
  async send(room, value, { create = false, quiet = false } = {}) {
    const entry = { id: newId(), room: checkName(room), value: checkJson(value), create, ...(quiet && { quiet: true }) }
    if (!quiet) this.#engine.own.wrote(room)
    await this.#engine.refusals.track(entry.id, this.#database.write(tx => outbox.enqueue(tx, entry), "durable"))
    return entry.id
  }

  /** @param {string} actorClass @param {string} id @param {string} method @param {Record<string, unknown>} args */
  call(actorClass, id, method, args = {}) {
    return this.#enqueueCall(actorClass, id, method, args, {})
  }

  /** @param {string} actorClass @param {string} id @param {string} method @param {Record<string, unknown>} args */
  async start(actorClass, id, method, args = {}) {
    return this.handle(actorClass, id, await this.#enqueueCall(actorClass, id, method, args, { onlyStarts: true }))
  }

  /** @param {string} actorClass @param {string} id @param {number} seq */
  handle(actorClass, id, seq) {
    checkName(actorClass, "an actor's class")
    return new CallHandle(this.#engine, actorClass, checkName(id, "an actor's id"), checkWhole(seq, "seq", 1))
  }

  /**
   * Resolves to the call's result, or with `onlyStarts` to its seq.
   * @param {string} actorClass @param {string} id @param {string} method @param {Record<string, unknown>} args
   * @param {{ onlyStarts?: boolean }} options
   */
  async #enqueueCall(actorClass, id, method, args, options) {
    const call = {
      actorClass: checkName(actorClass, "an actor's class"),
      id: checkName(id, "an actor's id"),
      method: checkName(method, "a method's name"),
    }
    if (typeof args !== "object" || !args || Array.isArray(args)) {
      throw new TypeError("args must be an object of named arguments")
    }
    const entry = { id: newId(), call, value: checkJson(args), ...options }
    try {
      return await new Promise((resolve, reject) => {
        this.#engine.calls.set(entry.id, { resolve, reject })
        this.#database.write(tx => outbox.enqueue(tx, entry), "durable").catch(reject)
      })
    } finally {
      this.#engine.calls.delete(entry.id)
    }
  }

  async outbox() {
    const entries = (await this.#database.read(outbox.allEntries)).map(outbox.publicEntry)
    for (const { id, problem } of entries) if (problem) this.#engine.refusals.forget(id)
    return entries
  }

  /** @param {string} id */
  retry(id) {
    return this.#engine.refusals.track(id, this.#database.write(tx => outbox.retry(tx, checkName(id, "an entry's id")), "durable"))
  }

  /** @param {string} id */
  discard(id) {
    return this.#database.write(tx => outbox.discard(tx, checkName(id, "an entry's id")), "durable")
  }

  /** @param {string} room */
  async join(room) {
    if (this.#leaves.has(room)) await this.#leaves.get(room)
    const time = this.#now()
    await this.#database.write(tx => rooms.join(tx, checkName(room), 0, time))
  }

  /** @param {string} room */
  async read(room, seq = Number.MAX_SAFE_INTEGER) {
    const leave = this.#leaves.get(room)
    if (leave) await leave
    if (leave === this.#leaves.get(room)) this.#leaves.delete(room)
    const time = this.#now()
    await this.#database.write(tx => rooms.markRead(tx, checkName(room), checkWhole(seq, "seq", 0), time, Boolean(leave)))
  }

  #now() {
    return { at: Date.now(), after: this.#gateway.clock.last }
  }

  /** @param {string} room */
  async create(room) {
    await this.#gateway.ask("PUT", pathOf("stream", checkName(room)))
  }

  /** @param {string} room */
  async leave(room) {
    const left = Promise.resolve(this.#leaves.get(checkName(room))).then(async () => {
      await sendBeforeLeaving(this.#gateway, this.#database, room)
      await this.#gateway.ask("POST", "v1/read", { value: { [room]: null } })
      await this.#database.write(tx => rooms.dropPosition(tx, room))
    })
    this.#leaves.set(room, left.catch(() => {}))
    const [oldest] = this.#leaves.keys()
    if (this.#leaves.size > LEAVES_MAX) this.#leaves.delete(oldest)
    await left
  }

  /** @param {string} room @param {number} seq @param {unknown} value */
  async edit(room, seq, value) {
    await this.#change("PUT", room, seq, [checkJson(value)])
  }

  /** @param {string} room @param {number} seq */
  async erase(room, seq) {
    await this.#change("DELETE", room, seq, undefined)
  }

  /** @param {string} method @param {string} room @param {number} seq @param {unknown} value */
  async #change(method, room, seq, value) {
    const path = pathOf("message", checkName(room), checkWhole(seq, "seq", 1))
    await this.#gateway.ask(method, value === undefined ? path : `${path}?form=value`, { value })
    await fetchEdits(this.#gateway, this.#database, room).catch(error => {
      if (!(error instanceof TrilogueError)) throw error  // The edit is made, and the stream will bring it.
    })
  }

  /** @param {string} method @param {string} path @param {unknown} [value] */
  async request(method, path, value) {
    const { root } = this.#engine
    const url = new URL(path.replace(/^\/(?!\/)/, ""), root).href
    if (!url.startsWith(root.href)) throw new TypeError(`the path must be below ${root}, because the token is sent with it`)
    return (await this.#gateway.ask(method, url, { value: value === undefined ? value : checkJson(value) })).json
  }

  /** @param {string} room @param {unknown} value */
  async signal(room, value) {
    await this.#engine.signal(checkName(room), checkJson(value))
  }

  /** @param {string} room */
  typing(room, isTyping = true) {
    this.#engine.own.typing(checkName(room), isTyping)
  }

  /** @param {string} room */
  presence(room, isWatched = true) {
    if (this.state !== "closed") this.#engine.presence.watch(checkName(room), Boolean(isWatched))
  }

  /** @param {string} room */
  activity(room) {
    return { typing: this.#engine.others.of(room), present: this.#engine.presence.of(room) }
  }

  /** @template {keyof Events} Name @param {Name} event @param {(detail: Events[Name]) => void} listener */
  on(event, listener) {
    return this.#engine.on(event, listener)
  }

  async synced() {
    const { progress, closed } = this.#engine
    while (this.state !== "closed") {
      const rings = progress.rings
      const isIdle = await this.#database.read(async tx => {
        if ((await outbox.countersOf(tx)).unsent) return false
        for (const kind of ["position", "suspect", "stale"]) if ((await tx.all(kind)).length) return false
        return true
      })
      if (isIdle && this.state === "online") return this.#engine.refusals.raise()
      if (rings === progress.rings) await progress.wait(closed)
    }
    throw closedError()
  }

  reconnect() {
    this.#engine.publish([{ type: "reconnect" }])
  }

  async close({ forget = false } = {}) {
    await this.#engine.close(forget)
    this.#engine.refusals.raise()
  }
}
