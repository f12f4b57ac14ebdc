// One test's fake clock, fake gateway and clients.

import assert from "node:assert/strict"

import { connect } from "../../../gateway/javascript/trilogue.js"
import { FakeGateway, tokenOf } from "./fake_gateway.mjs"
import { sqliteStorage } from "./sqlite_storage.mjs"

const STEP_MS = 50

/** A BroadcastChannel that can be frozen, like the tab that owns it. */
const channelClass = channels => class extends EventTarget {
  isFrozen = false

  constructor(name) {
    super()
    this.name = name
    channels.push(this)
  }

  postMessage(data) {
    for (const other of channels.filter(one => one !== this && one.name === this.name && !one.isFrozen && !this.isFrozen)) {
      setImmediate(() => other.dispatchEvent(new MessageEvent("message", { data: structuredClone(data) })))
    }
  }

  close() {
    this.isFrozen = true
  }
}

/** Returns a SQLite storage that several clients may use. Like IndexedDB, it runs their transactions one at a time. */
export function sharedStorage() {
  const storage = sqliteStorage(":memory:")
  let last = Promise.resolve()
  return { transaction: work => last = last.catch(() => {}).then(() => storage.transaction(work)) }
}

export const dump = async storage => (await storage.transaction(async table => table.read("", "\x7f"))).join("\n")

export function worldOf(t) {
  t.mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"], now: 1e12 })
  const gateway = new FakeGateway()
  const channels = []
  const clients = []
  const errors = []
  globalThis.fetch = gateway.fetch
  globalThis.BroadcastChannel = channelClass(channels)

  async function pass(ms) {
    for (let passed = 0; passed < ms; passed += STEP_MS) {
      await new Promise(setImmediate)
      t.mock.timers.tick(STEP_MS)
    }
    await new Promise(setImmediate)
  }

  /** Lets time pass until the promise settles, and fails if that takes more than `maxMs` on the fake clock. */
  async function within(maxMs, promise) {
    const seen = { isSettled: false }
    promise.catch(() => {}).finally(() => seen.isSettled = true)
    for (let passed = 0; !seen.isSettled; passed += STEP_MS) {
      assert.ok(passed < maxMs, `not settled within ${maxMs} ms`)
      await pass(STEP_MS)
    }
    return promise
  }

  async function open(options) {
    const client = await connect({ url: "http://gateway.invalid", member: "ann", getToken: () => tokenOf(undefined, 1e7), ...options })
    client.on("error", error => errors.push(error))
    clients.push(client)
    return client
  }

  async function online(options) {
    const client = await open(options)
    await within(1000, client.synced())
    return client
  }

  t.after(async () => {
    const closing = clients.map(client => client.close().catch(error => assert.equal(error.type, "unsent")))
    await within(12_000, Promise.all(closing))
    assert.deepEqual(errors, [])
  })
  return { gateway, channels, errors, pass, within, open, online }
}

export function record(client, event) {
  const details = []
  client.on(event, detail => details.push(detail))
  return details
}

export const unreachable = () => Promise.reject(new TypeError("fetch failed"))
export const isSend = ({ method, route }) => method === "POST" && route === "stream"
export const upTo = count => Array.from({ length: count }, (_, index) => index + 1)
