// Wires a client's parts together, and turns the notices of all tabs into its events.

/** @import { Events, Problem, State, Storage } from "../trilogue.js" */
/** @import { Notice } from "./records.js" */
/** @import { Standing } from "./tabs.js" */
/** @import { Tokens } from "./tokens.js" */

import { Database } from "./database.js"
import { closedError, failure, TrilogueError } from "./errors.js"
import { EVICTIONS } from "./eviction.js"
import { Feed } from "./feed.js"
import { Gateway, pathOf } from "./gateway.js"
import { History } from "./history.js"
import { newId } from "./ids.js"
import { IndexedDbStorage } from "./indexeddb_storage.js"
import { Leader } from "./leader.js"
import { MemoryStorage } from "./memory_storage.js"
import { countersOf, discard } from "./outbox.js"
import { Presence } from "./presence.js"
import { Refusals } from "./refusals.js"
import { takeOverReleasedPage } from "./released_page.js"
import { RoomList } from "./room_list.js"
import { forgetRooms } from "./rooms.js"
import { Tabs } from "./tabs.js"
import { isTyping, OthersTyping, OwnTyping } from "./typing.js"
import { Bell } from "./waiting.js"

const DRAIN_MAX_MS = 10_000
const RESUMED_SILENCE_MAX_MS = 5000
const EVENTS = ["change", "message", "delivered", "refused", "state", "signal", "activity", "reset", "error"]

export class Engine {
  /** @type {State} */
  state = "connecting"
  /** @type {Problem | undefined} */
  problem
  /**
   * The calls that this client's user awaits.
   * @type {Map<string, { resolve(result: unknown): void, reject(error: Error): void }>}
   */
  calls = new Map()
  refusals = new Refusals()
  /** Rings after each change of the state or the database. */
  progress = new Bell()
  #closing = new AbortController()
  closed = this.#closing.signal
  /** Aborts when the server turns out to be restored or replaced, so that a seq may name another call. */
  sameServer = new AbortController()
  /** @type {Map<string, Set<(detail: any) => void>>} */
  #listeners = new Map(EVENTS.map(name => [name, new Set()]))
  #storage
  #tabs
  /** @type {Leader | undefined} */
  #leader
  #feed
  #hasAskedForToken = false
  /** @type {Promise<void> | undefined} */
  #closure

  /** @param {URL} root @param {Tokens} tokens @param {Storage} storage */
  constructor(root, tokens, storage) {
    this.root = root
    this.#storage = storage
    this.gateway = new Gateway(root, tokens, this.closed, error => this.#report(error))
    this.database = new Database(storage, notices => this.publish(notices), EVICTIONS, () => this.close(false))
    this.history = new History(this.gateway, this.database, this.closed)
    this.roomList = new RoomList(this.database)
    this.own = new OwnTyping((room, value) => this.signal(room, value))
    this.others = new OthersTyping(room => this.#emit("activity", { room }))
    this.presence = new Presence(this.gateway, this.closed, room => this.#emit("activity", { room }))
    this.#feed = new Feed(this, this.closed, {
      exist: () => this.state !== "closed" && Boolean(this.#listeners.get("message")?.size),
      emit: message => this.#emit("message", message),
    })
    this.#tabs = new Tabs({
      lead: () => this.#lead(),
      follow: () => this.#follow(),
      standing: () => ({ state: this.state, problem: this.problem, token: tokens.summary }),
      setStanding: ({ state, problem }) => this.#setState(state, problem),
      canDoBetter: leader => this.#canDoBetter(leader).catch(() => false),
      resumed: () => this.#resumed(),
      notices: notices => notices.forEach(notice => this.#notice(notice)),
    })
  }

  async start() {
    const channelName = await this.#channelName()
    if (this.#storage instanceof IndexedDbStorage) {
      globalThis.navigator?.storage?.persist?.().catch(() => {})  // Otherwise the browser may evict the outbox.
      await takeOverReleasedPage(this.database, this.root, this.gateway.tokens.member)
    }
    await this.#feed.start()
    this.#tabs.start(channelName, this.closed)
    globalThis.addEventListener?.("online", () => this.gateway.retryNow(), { signal: this.closed })
    globalThis.addEventListener?.("offline", () => this.gateway.abandonSilentSince(Infinity), { signal: this.closed })
  }

  /**
   * Passes notices to all tabs, including this one.
   * @param {Notice[]} notices
   */
  publish(notices) {
    this.#tabs.publish(notices)
    for (const notice of notices) this.#notice(notice)
  }

  /** @param {string} room @param {unknown} value */
  async signal(room, value) {
    await this.gateway.ask("POST", pathOf("signal", room), { value })
  }

  /** @template {keyof Events} Name @param {Name} name @param {(detail: Events[Name]) => void} listener */
  on(name, listener) {
    const listeners = this.#listeners.get(name)
    if (!listeners) throw new TypeError(`there is no event "${name}": use one of ${EVENTS.join(", ")}`)
    if (typeof listener !== "function") throw new TypeError("a listener must be a function")
    listeners.add(listener)
    if (name === "message") this.#feed.resume()
    return () => void listeners.delete(listener)
  }

  /** @param {boolean} forget */
  async close(forget) {
    if (forget) this.#tabs.forget()
    await (this.#closure ??= this.#stop())
    if (forget) await new Database(this.#storage, () => {}, EVICTIONS).write(forgetRooms, "durable")
    if (this.#storage instanceof IndexedDbStorage) this.#storage.close()
  }

  async #stop() {
    const unsent = this.#storage instanceof MemoryStorage ? await this.#drain() : 0
    this.#tabs.close()
    this.#setState("closed")
    this.#closing.abort()
    this.others.clear()
    this.history.unstored.clear()
    this.roomList = new RoomList(this.database)
    await this.database.close()
    for (const call of this.calls.values()) call.reject(closedError())
    if (unsent) throw failure("unsent", `Messages or calls in memory may not have reached the gateway: ${unsent}.`)
  }

  /** Gives the outbox some time, and returns the number of entries that are still unsent. */
  async #drain() {
    for (const deadline = Date.now() + DRAIN_MAX_MS; ;) {
      const rings = this.progress.rings
      const { unsent } = await this.database.read(countersOf)
      if (!unsent || Date.now() >= deadline) return unsent
      if (rings === this.progress.rings) await this.progress.wait(this.closed, deadline - Date.now())
    }
  }

  /** Opens the storage, and returns the name by which the clients that share it find each other. */
  async #channelName() {
    const { member } = this.gateway.tokens
    const name = await this.database.write(async tx => {
      /** Writes only what is missing, so that a full storage opens too. @param {string} key @param {unknown} first */
      const settled = async (key, first) => await tx.get(key) ?? (tx.put(key, first), first)
      const owner = await settled("member", member)
      if (owner !== member) throw new TypeError(`this storage belongs to ${owner}: give each member one`)
      await settled("listed", Date.now())
      return settled("channel", `trilogue ${newId()}`)
    })
    if (!(this.#storage instanceof IndexedDbStorage)) return this.#storage instanceof MemoryStorage ? undefined : name
    return this.#storage.name  // A browser may clear its database.
  }

  #lead() {
    this.#setState("connecting")
    this.presence.setLeader(true)
    this.#leader = new Leader(this.gateway, this.database, this.#setState.bind(this), error => this.#report(error))
  }

  #follow() {
    this.presence.setLeader(false)
    this.#leader?.stop()
    this.#leader = undefined
  }

  /** @param {Standing} leader */
  async #canDoBetter({ state, problem, token }) {
    const { tokens } = this.gateway
    const lacksToken = state !== "online" && (!problem || problem.type === "no-token" || problem.status === 401)
    if (!lacksToken) {
      if (!token) return false
      const isFirst = !this.#hasAskedForToken
      this.#hasAskedForToken = true
      if (isFirst) await tokens.headers()
      const own = tokens.summary
      if (!own || own.rights === token.rights || own.exp <= token.exp) return false
    }
    return this.gateway.isReachable()
  }

  /** The connections may have died while the page stood still, and another tab may have signed out. */
  #resumed() {
    this.gateway.abandonSilentSince(Date.now() - RESUMED_SILENCE_MAX_MS, { onlyStreams: true })
    this.gateway.retryNow()
    this.database.write(() => {}).catch(error => this.#report(error))
  }

  /** @param {State} state @param {Problem} [problem] */
  #setState(state, problem) {
    if (this.state === "closed") return
    this.problem = problem
    if (state === this.state) return
    this.state = state
    this.#tabs.announce()
    this.roomList.invalidate()  // A leader may have died before it could announce a change.
    if (state === "online") {
      this.gateway.retryNow()
      this.#feed.review()
    }
    this.progress.ring()
    this.#emit("state", state)
  }

  /** @param {Notice} notice */
  #notice(notice) {
    if (notice.type === "reconnect") {
      this.#hasAskedForToken = false
      this.gateway.tokens.drop()
      this.gateway.retryNow()
    }
    this.#leader?.notice(notice)
    this.#settleCall(notice)
    this.#settleMessage(notice)
    if (this.state === "closed") return
    switch (notice.type) {
      case "change":
        this.roomList.invalidate(notice.rooms)
        this.progress.ring()
        for (const room of notice.rooms) this.#feed.changed(room)
        return this.#emit("change", { rooms: notice.rooms })
      case "delivered":
        return this.#emit("delivered", notice.detail)
      case "refused":
        return this.#emit("refused", notice.entry)
      case "removed":
        this.history.unstored.delete(notice.room)
        return this.others.forget(notice.room)
      case "reset":
        this.#feed.reset()
        this.sameServer.abort()
        this.sameServer = new AbortController()
        return this.#emit("reset", {})
      case "problem":
        return this.#report(new TrilogueError(notice.problem))
      case "signal":
        return this.#receiveSignal(notice)
      case "wrote":
        return notice.senders.forEach(sender => this.others.set(notice.room, sender, false))
      case "forget":
        this.close(false)
    }
  }

  /** @param {Notice} notice */
  #settleCall(notice) {
    if (notice.type === "delivered") this.calls.get(notice.detail.id)?.resolve(notice.detail.seq ?? notice.detail.result)
    if (notice.type === "discarded") this.calls.get(notice.id)?.reject(failure("discarded", "The call was discarded."))
    if (notice.type !== "refused") return
    const { id, problem } = notice.entry
    const call = this.calls.get(id)
    if (!call || !problem) return
    this.database.write(tx => discard(tx, id)).catch(error => this.#report(error))
    call.reject(new TrilogueError(problem))
  }

  /** @param {Notice} notice */
  #settleMessage(notice) {
    if (notice.type === "delivered") this.refusals.forget(notice.detail.id)
    if (notice.type === "discarded") this.refusals.forget(notice.id)
    if (notice.type !== "refused") return
    if (this.#listeners.get("refused")?.size) this.refusals.forget(notice.entry.id)
    else this.refusals.note(notice.entry)
  }

  /** @param {Events["signal"]} signal */
  #receiveSignal({ room, sender, value }) {
    if (!isTyping(value)) this.#emit("signal", { room, sender, value })
    else if (sender !== this.gateway.tokens.member) this.others.set(room, sender, value.on === true)
  }

  /**
   * A failing listener stops neither the others nor the client.
   * @template {keyof Events} Name @param {Name} name @param {Events[Name]} detail
   */
  #emit(name, detail) {
    for (const listener of new Set(this.#listeners.get(name))) {
      const call = async () => listener(detail)
      call().catch(error => name === "error" ? console.error(error) : this.#report(error))
    }
  }

  /** @param {unknown} error */
  #report(error) {
    if (this.state === "closed") return
    if (this.#listeners.get("error")?.size) this.#emit("error", error instanceof Error ? error : new Error(String(error)))
    else console.error(error)
  }
}
