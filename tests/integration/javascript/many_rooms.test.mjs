// A member with thousands of rooms on a link that is measured and cut, against a real gateway. Each room has one message.

import assert from "node:assert/strict"
import { createHmac } from "node:crypto"
import { before, test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"
import { sqliteStorage } from "../../support/javascript/sqlite_storage.mjs"

const { GATEWAY_URL: url, SECRET, ROOMS } = process.env
const NAMES = Array.from({ length: Number(ROOMS) }, (_, number) => `crowd/ü ${number}`)
const RECONNECTION_MAX_BYTES = 50_000
const realFetch = fetch

function tokenOf(sub, rights) {
  const trilogue = { ...rights, requests_per_s: 100_000 }
  const parts = [{ alg: "HS256" }, { sub, trilogue, exp: Date.now() / 1000 + 3600 }]
  const signed = parts.map(part => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".")
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`
}

async function ask(method, path, value, member = "host") {
  const token = tokenOf(member, { read: [{ prefix: "" }], write: [{ prefix: "" }], trim: [{ prefix: "" }], grant: [{ prefix: "" }] })
  const headers = { "authorization": `Bearer ${token}`, "content-type": "application/json" }
  const response = await realFetch(`${url}/v1/${path}`, { method, headers, body: JSON.stringify(value) })
  assert.ok(response.ok, await response.text())
}

const say = (room, text) => ask("POST", `stream/${encodeURIComponent(room)}`, { text })
const sizeOf = headers => [...new Headers(headers)].join("\r\n").length

/** Counts the bytes of both directions. `alter` may change a request's headers, or answer it. */
function link(t, { cutAfterBytes = Infinity, alter = () => {} } = {}) {
  const seen = { bytes: 0, cuts: 0, headerBytes: 0, onCut() {} }
  t.mock.method(globalThis, "fetch", async (address, request) => {
    const headers = { ...request.headers }
    seen.bytes += address.href.length + sizeOf(headers) + (request.body?.length ?? 0)
    seen.headerBytes = Math.max(seen.headerBytes, sizeOf(headers))
    const response = alter(address, headers) ?? await realFetch(address, { ...request, headers })
    seen.bytes += sizeOf(response.headers)
    const reader = response.body?.getReader()
    let left = cutAfterBytes
    async function pull(controller) {
      if (!left) {
        seen.cuts++
        setTimeout(seen.onCut, 10)
        throw new TypeError("the link is cut")
      }
      const { done, value } = await reader.read()
      if (done) return controller.close()
      const part = value.subarray(0, left)
      left -= part.length
      seen.bytes += part.length
      controller.enqueue(part)
    }
    return new Response(reader && new ReadableStream({ pull }, { highWaterMark: 0 }), response)
  })
  return seen
}

/** Opens a storage as after a reload of the page, and returns its rooms once it is online. */
async function roomsAfterSync(t, storage, options) {
  const seen = link(t, options)
  const client = await connect({ url, getToken: () => tokenOf("crowded", { grants: true }), storage })
  t.after(() => client.close())
  seen.onCut = () => client.reconnect()
  await client.synced()
  const rooms = JSON.parse(JSON.stringify(await client.rooms()))
  await client.close()
  t.mock.restoreAll()
  return { ...seen, rooms }
}

const roomsOfNewDevice = async t => (await roomsAfterSync(t, "memory")).rooms
const storage = sqliteStorage(":memory:")
const asPolls = address => address.href.endsWith("v1/sync") ? new Response(null, { status: 504 }) : undefined

before(async () => {
  for (let at = 0; at < NAMES.length; at += 1000) {
    await ask("POST", "grants/crowded", Object.fromEntries(NAMES.slice(at, at + 1000).map(name => [name, "write"])))
  }
})

test("a first connection continues after each cut", async t => {
  const whole = await roomsAfterSync(t, "memory")
  const cut = await roomsAfterSync(t, storage, { cutAfterBytes: Math.round(whole.bytes / 7) })
  t.diagnostic(`all rows: ${whole.bytes} bytes; with ${cut.cuts} cuts: ${cut.bytes} bytes`)
  assert.equal(whole.rooms.length, NAMES.length)
  assert.deepEqual(cut.rooms, whole.rooms)
  assert.ok(cut.cuts >= 6 && cut.bytes < 1.3 * whole.bytes)
  assert.ok(cut.headerBytes < 8000)
})

for (const [offset, kind, alter] of [[0, "a stream", undefined], [100, "polls", asPolls]]) {
  test(`a reconnection with ${kind} transfers only the ten rooms that have changed`, async t => {
    const [revoked, readOnly, deleted, edited, erased, read, ...written] = NAMES.slice(offset, offset + 9)
    await ask("POST", "grants/crowded", { [revoked]: null, [readOnly]: "read", [`new ${kind}`]: "write" })
    await ask("DELETE", `stream/${encodeURIComponent(deleted)}`)
    await ask("PUT", `message/${encodeURIComponent(edited)}/1`, [{ text: "better" }])
    await ask("DELETE", `message/${encodeURIComponent(erased)}/1`)
    await ask("POST", "read", { [read]: 1 }, "crowded")
    for (const room of written) await say(room, "news")
    const { rooms, bytes } = await roomsAfterSync(t, storage, { alter })
    t.diagnostic(`${bytes} bytes`)
    assert.ok(bytes <= RECONNECTION_MAX_BYTES, `${bytes} bytes`)
    assert.deepEqual(rooms, await roomsOfNewDevice(t))
  })
}

test("a device that has lost a third of its rooms gets online between cuts", async t => {
  const lost = NAMES.slice(-NAMES.length / 3)
  await ask("POST", "grants/crowded", Object.fromEntries(lost.map(name => [name, null])))
  const { rooms, cuts } = await roomsAfterSync(t, storage, { cutAfterBytes: 30 * NAMES.length })
  assert.ok(cuts > 1)
  assert.deepEqual(rooms, await roomsOfNewDevice(t))
})

test("a proxy that drops or refuses the summary does no harm", async t => {
  const drop = (_, headers) => void delete headers["trilogue-rooms"]
  const refuse = (_, headers) => sizeOf(headers) > 4000 ? new Response(null, { status: 431 }) : undefined
  for (const [k, alter] of [drop, refuse].entries()) {
    await ask("POST", "grants/crowded", { [NAMES[200 + k]]: null })
    assert.deepEqual((await roomsAfterSync(t, storage, { alter })).rooms, await roomsOfNewDevice(t))
  }
})
