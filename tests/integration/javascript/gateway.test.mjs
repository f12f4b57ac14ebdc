// The client against a real gateway, which test_javascript_client.py starts.

import assert from "node:assert/strict"
import { createHmac } from "node:crypto"
import { readFileSync } from "node:fs"
import { test } from "node:test"
import { setTimeout as sleep } from "node:timers/promises"

import { connect } from "../../../gateway/javascript/trilogue.js"
import { sqliteStorage } from "../../support/javascript/sqlite_storage.mjs"

const { GATEWAY_URL: url, SECRET, SCRATCH } = process.env
const ALL = { read: [{ prefix: "" }], write: [{ prefix: "" }], trim: [{ prefix: "" }], grant: [{ prefix: "" }] }
const realFetch = fetch
const upTo = count => Array.from({ length: count }, (_, index) => index + 1)
const valuesOf = messages => messages.map(message => message.value)

function tokenOf(sub, trilogue, seconds) {
  const parts = [{ alg: "HS256" }, { sub, trilogue, exp: Math.ceil(Date.now() / 1000) + seconds }]
  const signed = parts.map(part => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".")
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`
}

async function open(t, name, { rights = ALL, seconds = 3600, storage } = {}) {
  const client = await connect({ url, getToken: () => tokenOf(name, rights, seconds), storage })
  t.after(() => client.close())
  return client
}

async function member(t, name, room, options) {
  const client = await open(t, name, options)
  await client.create(room)
  await client.join(room)
  await client.synced()
  return client
}

async function until(condition) {
  while (!await condition()) await sleep(20)
}

test("any JSON value arrives unchanged, and only others' messages are unread", async t => {
  const room = "küche/#1 ?%"
  const [ann, bob] = [await member(t, "Zoë", room), await member(t, "bob", room)]
  const values = [null, false, 0, "", "a\n\nb😀", [], [[]], [1, 2], { id: "\ud800" }, "x".repeat(300_000)]
  const heard = []
  bob.on("message", message => heard.push(message))
  const ids = []
  for (const value of values) ids.push(await ann.send(room, value))
  await until(() => heard.length === values.length)
  assert.deepEqual(heard.map(({ id, value }) => [id, value]), values.map((value, index) => [ids[index], value]))
  await ann.synced()
  assert.deepEqual(valuesOf(await ann.messages(room)), values)
  assert.deepEqual([(await ann.room(room)).unread, (await bob.room(room)).unread], [0, values.length])
  await bob.read(room, 4)
  await bob.synced()
  const phone = await open(t, "bob")
  await phone.synced()
  assert.equal((await phone.room(room)).unread, values.length - 4)
  await phone.leave(room)
  await until(async () => !await bob.room(room))
})

test("with lost requests and responses, restarts and expiring tokens, SQLite's outbox stores each message once", async t => {
  const options = () => ({ storage: sqliteStorage(`${SCRATCH}/lossy.db`), seconds: 3 })
  await (await member(t, "lossy", "lossy", options())).close()
  let count = 0
  t.after(() => globalThis.fetch = realFetch)
  globalThis.fetch = async (address, request) => {
    const turn = ++count % 11
    if (turn === 3 || address.pathname === "/v1/sync") throw new TypeError("lost request")
    const response = await realFetch(address, request)
    if (turn === 7) throw new TypeError("lost response")
    return response
  }
  for (const round of upTo(4)) {
    const client = await open(t, "lossy", options())
    for (const number of upTo(10)) await client.send("lossy", 10 * round + number - 10)
    await until(() => count > 9 * round)
    await client.close()
  }
  globalThis.fetch = realFetch
  const client = await open(t, "lossy", options())
  await client.synced()
  assert.deepEqual(await client.request("GET", "v1/stream/lossy"), upTo(40))
  assert.deepEqual(valuesOf(await client.messages("lossy")), upTo(40))
})

test("edits and erasures reach a client that was closed, and its storage", async t => {
  const file = `${SCRATCH}/edits.db`
  const ann = await member(t, "editor", "edits")
  const bob = await member(t, "reader", "edits", { storage: sqliteStorage(file) })
  for (const text of ["draft", "secret one", "secret two"]) await ann.send("edits", text)
  await until(async () => (await bob.messages("edits")).length === 3)
  await ann.erase("edits", 3)
  await until(async () => (await bob.room("edits")).last.edit === "erased")
  await bob.close()
  await ann.edit("edits", 1, ["final"])
  await ann.erase("edits", 2)
  assert.deepEqual(valuesOf(await ann.messages("edits")), [["final"], undefined, undefined])
  const storage = sqliteStorage(file)
  await open(t, "reader", { storage })
  await until(async () => !/secret|draft/.test(await storage.transaction(async table => table.read("", "\x7f"))))
  assert.doesNotMatch(readFileSync(file, "latin1"), /secret|draft/)
})

test("a deleted room refuses messages until it is created again", async t => {
  const ann = await member(t, "deleter", "deleted")
  await ann.send("deleted", "old")
  await ann.synced()
  await ann.request("DELETE", "v1/stream/deleted")
  await until(async () => (await ann.room("deleted")).deleted)
  assert.deepEqual(await ann.messages("deleted"), [])
  await ann.create("deleted")
  await ann.send("deleted", "under the old producer")
  await ann.synced()
  assert.deepEqual(valuesOf(await ann.messages("deleted")), ["under the old producer"])
  await ann.request("DELETE", "v1/stream/deleted")
  await ann.send("deleted", "refused")
  await assert.rejects(ann.synced(), { type: "not-found" })
  assert.deepEqual((await ann.outbox()).map(entry => entry.problem.type), ["not-found"])
  await assert.rejects(ann.call("Nothing", "a", "b"), { type: "not-found", status: 404 })
})

test("a grant brings a room with its signals, and a revocation takes it away", async t => {
  const admin = await member(t, "admin", "granted")
  const eve = await open(t, "eve", { rights: { grants: true } })
  await admin.request("POST", "v1/grants/eve", { granted: "write" })
  await until(() => eve.room("granted"))
  const signals = []
  eve.on("signal", signal => signals.push(signal))
  await admin.signal("granted", [1])
  await until(() => signals.length)
  assert.deepEqual(signals[0], { room: "granted", sender: "admin", value: [1] })
  await admin.request("POST", "v1/grants/eve", { granted: null })
  await until(async () => !await eve.room("granted"))
  await eve.send("granted", "too late")
  await assert.rejects(eve.synced(), { type: "forbidden" })
  assert.deepEqual((await eve.outbox()).map(entry => entry.problem.type), ["forbidden"])
  await assert.rejects(eve.messages("granted"), { type: "forbidden" })
})

test("members see each other at once, and a closed client is soon gone", async t => {
  const admin = await open(t, "usher")
  for (const name of ["una", "val", "wim"]) await admin.request("POST", `v1/grants/${name}`, { hall: "write" })
  await admin.send("hall", "welcome", { create: true })
  await admin.synced()
  const [una, val] = [await open(t, "una", { rights: { grants: true } }), await open(t, "val", { rights: { grants: true } })]
  await until(() => val.room("hall"))
  await val.read("hall")
  await val.synced()
  una.presence("hall")
  await until(() => una.activity("hall").present.join() === "val")
  await val.close()
  await until(() => !una.activity("hall").present.length)
  const [seen, never] = await una.members("hall", { after: "una", limit: 2 })
  assert.ok(Math.abs(Date.now() - seen.lastSeen) < 60_000)
  assert.deepEqual([seen.name, seen.position, seen.unread, seen.connected], ["val", 1, 0, false])
  assert.deepEqual(never, { name: "wim", right: "write", position: 0, unread: 1, unreadCapped: false, connected: false, lastSeen: null })
})

test("the list of rooms has pages, hides and mutes on all devices, and ignores a quiet message", async t => {
  const phone = await open(t, "lister"), other = await open(t, "reactor")
  for (const room of ["list/a", "list/b", "list/c"]) {
    await phone.join(room)
    await other.send(room, room, { create: true })
    await other.synced()
  }
  await other.send("list/a", "👍", { quiet: true })
  await phone.setRoom("list/b", { hidden: true })
  await phone.setRoom("list/c", { muted: true })
  await until(async () => (await phone.room("list/a")).lastSeq === 2 && (await phone.room("list/c")).muted)
  const laptop = await open(t, "lister")
  await laptop.synced()
  const shown = rooms => rooms.map(({ last, unread, muted }) => [last.value, unread, muted])
  for (const device of [phone, laptop]) {
    const first = await device.rooms({ limit: 1 })
    assert.deepEqual(shown(first), [["list/c", 1, true]])
    assert.deepEqual(shown(await device.rooms({ after: first[0] })), [["list/a", 1, false]])
    assert.deepEqual(shown(await device.rooms({ hidden: true })), [["list/b", 1, false]])
  }
  await other.send("list/b", "back")
  await until(async () => (await laptop.rooms())[0].last.value === "back")
})

test("3,000 rooms open with one request", async t => {
  const admin = await open(t, "owner")
  await admin.request("POST", "v1/grants/busy", Object.fromEntries(upTo(3000).map(number => [`many/${number}`, "write"])))
  await admin.send("many/1234", "newest", { create: true })
  await admin.close()
  const requests = t.mock.method(globalThis, "fetch")
  const busy = await open(t, "busy", { rights: { grants: true } })
  await busy.synced()
  const rooms = await busy.rooms()
  assert.deepEqual([rooms.length, rooms[0].last.value, requests.mock.callCount()], [3000, "newest", 1])
})
