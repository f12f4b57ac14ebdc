// A seeded test of one member's devices, against a real gateway. They send, read, join and leave, while their networks lose
// requests and responses, delay them, or answer in place of the gateway.

import assert from "node:assert/strict"
import { createHmac } from "node:crypto"
import { test } from "node:test"
import { setTimeout as sleep } from "node:timers/promises"
import { isDeepStrictEqual } from "node:util"

import { connect } from "../../../gateway/javascript/trilogue.js"
import { sqliteStorage } from "../../support/javascript/sqlite_storage.mjs"

const { GATEWAY_URL: url, SECRET, SEED } = process.env
const ROOMS = ["hall", "yard", "attic"].map(name => `${name}-${SEED}`)
const realFetch = fetch
let draws = 0

const pick = list => list[createHmac("sha256", SEED).update(String(draws++)).digest().readUInt32BE() % list.length]

function tokenOf(sub, trilogue = { read: [{ prefix: "" }], write: [{ prefix: "" }], grant: [{ prefix: "" }], requests_per_s: 10_000 }) {
  const parts = [{ alg: "HS256" }, { sub, trilogue, exp: Date.now() / 1000 + 3600 }]
  const signed = parts.map(part => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".")
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`
}

const lose = () => Promise.reject(new TypeError("lost"))
const NETWORKS = {
  good: ask => ask(),
  slow: ask => sleep(150).then(ask),
  down: lose,
  deaf: ask => ask().then(lose),
  portal: async () => new Response(null, { status: 204 }),
  router: async () => new Response("no route", { status: 404 }),
}

async function opened(t, options) {
  const client = await connect({ url, ...options })
  t.after(() => client.close())
  return client
}

async function becomes(look, wanted) {
  for (const end = Date.now() + 60_000; !isDeepStrictEqual(await look(), wanted) && Date.now() < end;) await sleep(50)
  assert.deepEqual(await look(), wanted)
}

test("devices end with the rooms of the last join or leave, and each message is stored once", async t => {
  const devices = [0, 1, 2].map(number => ({ number, storage: sqliteStorage(":memory:"), network: "good", fired: [] }))
  t.mock.method(globalThis, "fetch", (target, request) => {
    const [, number, path] = target.href.match(/device-(\d)\.invalid(.*)/) ?? []
    return path ? NETWORKS[devices[number].network](() => realFetch(url + path, request)) : realFetch(target, request)
  })
  const getToken = () => tokenOf(`many-${SEED}`)
  const restart = async device => {
    await device.client?.close()
    device.client = await opened(t, { url: `http://device-${device.number}.invalid`, getToken, storage: device.storage })
    device.client.on("message", ({ room, value }) => room === ROOMS[0] && device.fired.push(value))
  }
  const steady = await opened(t, { getToken })
  for (const room of ROOMS) await steady.create(room)
  for (const device of devices) await restart(device)
  await steady.join(ROOMS[0])  // The member never leaves this one.
  const joined = new Set([ROOMS[0]])
  const sent = []
  const actions = [
    ({ client, number }, room) => client.send(room, sent.push({ room, number }) - 1),
    ({ client }, room) => client.read(room),
    ({ client }, room) => client.join(room).then(() => joined.add(room)),
    async ({ client }, room) => {
      if (room !== ROOMS[0]) await client.leave(room).catch(() => steady.leave(room)).then(() => joined.delete(room))
    },
    device => Object.assign(device, { network: pick(["good", ...Object.keys(NETWORKS)]) }).client.reconnect(),
    device => pick([true, false, false]) && restart(device),
  ]
  for (let step = 0; step < 240; step++) {
    await pick(actions)(pick(devices), pick(ROOMS))
    await sleep(pick([3, 3, 30]))  // Actions within one millisecond have no order.
  }
  for (const device of devices) Object.assign(device, { network: "good" }).client.reconnect()
  for (const { client } of devices) await client.synced()

  const fresh = await opened(t, { getToken })
  await fresh.synced()
  const valuesIn = async room => (await fresh.messages(room, { limit: 1000 })).map(({ value }) => value)
  const summary = async client => (await client.rooms()).map(one => [one.name, one.lastSeq, one.position]).sort()
  assert.deepEqual((await summary(fresh)).map(([name]) => name), [...joined].sort())
  for (const { client, number, fired } of devices) {
    for (const room of ROOMS) {
      const own = [...sent.keys()].filter(k => sent[k].room === room && sent[k].number === number)
      assert.deepEqual((await valuesIn(room)).filter(k => sent[k].number === number), own)
    }
    await becomes(() => summary(client), await summary(fresh))
    await becomes(() => fired, await valuesIn(ROOMS[0]))
  }
})

test("a granted room fires what follows the grant, also on a device that was offline, and not its history", async t => {
  const [name, room] = [`bot-${SEED}`, `direct-${SEED}`]
  const options = { getToken: () => tokenOf(name, { grants: true }), storage: sqliteStorage(":memory:") }
  const host = await opened(t, { getToken: () => tokenOf("host") })
  const first = await opened(t, options)
  await first.synced()
  await first.close()
  await host.create(room)
  await host.request("POST", `v1/stream/${room}`, "history")
  await sleep(3000)  // The moment of a grant is known only within the duration of a request.
  await host.request("POST", `v1/grants/${name}`, { [room]: "read" })
  for (const value of ["first", "second"]) await host.request("POST", `v1/stream/${room}`, value)
  const fired = []
  ;(await opened(t, options)).on("message", ({ value }) => fired.push(value))
  await becomes(() => fired, ["first", "second"])
})
