// Proxies, portals and poor runtimes, on a fake clock.

import assert from "node:assert/strict"
import { test } from "node:test"

import { problem } from "../../../support/javascript/fake_gateway.mjs"
import { record, upTo, worldOf } from "../../../support/javascript/world.mjs"

const LIKE_OURS = { "cache-control": "no-store", "x-content-type-options": "nosniff" }
const FOREIGN = {
  "an empty 200": () => new Response(""),
  "a 204": () => new Response(null, { status: 204, headers: LIKE_OURS }),
  "JSON": () => Response.json({ ok: true }, { headers: LIKE_OURS }),
  "a 202": () => Response.json({ seq: 7 }, { status: 202 }),
  "a 404": () => new Response("no route", { status: 404 }),
  "a problem": () => Response.json({ type: "about:blank", detail: "no" }, { status: 403 }),
  "a 501": () => new Response("", { status: 501 }),
}

for (const [name, respond] of Object.entries(FOREIGN)) {
  test(`${name} from a proxy decides nothing`, async t => {
    const { gateway, online, pass, within } = worldOf(t)
    gateway.append("a", 1)
    const client = await online()
    gateway.intercept = respond
    const result = client.call("Room", "a", "remove", { name: "bob" })
    await Promise.all([client.send("a", 2), client.join("b"), client.read("a")])
    const attempts = [client.create("c"), client.leave("c"), client.erase("a", 1), client.signal("a", 1), client.messages("c")]
    await Promise.all(attempts.map(attempt => assert.rejects(attempt, { type: "offline" })))
    gateway.endStreams()
    await pass(3000)
    assert.equal(client.state, "offline")
    assert.match(client.problem.message, new RegExp(`answered ${respond().status} in place of the gateway`))
    gateway.intercept = ({ serve }) => serve()
    await within(7000, client.synced())
    assert.deepEqual([await result, gateway.values("a"), gateway.room("a").position], [{ name: "bob" }, [1, 2], 1])
    assert.deepEqual([(await client.room("b")).joining, client.problem], [false, null])
  })
}

const SIZE_REFUSALS = {
  "413": () => new Response("too large", { status: 413 }),
  "a broken connection": () => Promise.reject(new TypeError("reset")),
}

for (const [name, refuse] of Object.entries(SIZE_REFUSALS)) {
  test(`a message or a call that a proxy refuses with ${name} fails alone, and can be retried`, async t => {
    const { gateway, online, within } = worldOf(t)
    gateway.append("a", 1)
    const [client, large] = [await online(), "x".repeat(100_000)]
    const passing = fetch
    globalThis.fetch = async (url, request) => request.body?.length > 80_000 ? refuse() : passing(url, request)
    const id = await client.send("a", large)
    await client.send("a", 2)
    await within(100, assert.rejects(client.call("Room", "a", "remove", { name: large }), { type: "too-large" }))
    await within(100, assert.rejects(client.synced(), { type: "too-large" }))
    assert.deepEqual([gateway.values("a"), (await client.outbox())[0].problem.type], [[1, 2], "too-large"])
    globalThis.fetch = passing
    await client.retry(id)
    await within(100, client.synced())
    assert.deepEqual(gateway.values("a"), [1, 2, large])
  })
}

test("a large message whose requests are lost now and then keeps its place", async t => {
  const { gateway, online, within } = worldOf(t)
  gateway.append("a", 1)
  const [client, large] = [await online(), "x".repeat(100_000)]
  const [passing, losses] = [fetch, [true, true, false, true, false]]
  globalThis.fetch = async (url, request) => {
    if (request.body?.length > 80_000 && losses.shift()) throw new TypeError("reset")
    return passing(url, request)
  }
  await Promise.all([client.send("a", large), client.send("a", 2)])
  await within(7000, client.synced())
  assert.deepEqual([gateway.values("a"), losses], [[1, large, 2], []])
})

/** Passes a response on only once it is complete, like a buffering proxy, and without a stream, like React Native's `fetch`. */
async function buffered({ serve }) {
  const response = await serve()
  const text = await response.text()
  return { ok: response.ok, status: response.status, headers: response.headers, text: async () => text }
}

test("it polls while streams are buffered, and streams again afterwards", async t => {
  const { gateway, open, pass, within } = worldOf(t)
  gateway.intercept = buffered
  gateway.room("a")
  const client = await open()
  await within(9000, client.synced())
  const [states, messages] = [record(client, "state"), record(client, "message")]
  for (const number of upTo(8)) {
    gateway.append("a", number)
    await pass(10_000)
  }
  gateway.intercept = ({ serve }) => serve()
  await pass(240_000)
  assert.deepEqual([states, messages.map(({ value }) => value), gateway.streams.size], [[], upTo(8), 1])
})

test("a stream that is cut regularly stays online, and one that ends with a problem says why", async t => {
  const { gateway, online, pass } = worldOf(t)
  const client = await online()
  const states = record(client, "state")
  for (const _ of upTo(4)) {
    await pass(15_000)
    for (const stream of gateway.streams) stream.end(new TypeError("terminated"))
    await pass(400)
    assert.equal(gateway.streams.size, 1)
  }
  gateway.push("problem", { ...await problem(429, "too-many-requests").json(), status: 429 })
  await pass(100)
  assert.deepEqual([states, client.problem.type], [["busy"], "too-many-requests"])
})

test("it needs nothing newer than Safari 16, and names what is missing", async t => {
  const { gateway, online, open, within } = worldOf(t)
  for (const [owner, name] of [[Array.prototype, "toSorted"], [Array.prototype, "toReversed"], [AbortSignal, "any"]]) {
    const method = Object.getOwnPropertyDescriptor(owner, name)
    t.after(() => Reflect.defineProperty(owner, name, method))
    delete owner[name]
  }
  gateway.room("a")
  const client = await online()
  await client.send("a", 1)
  await within(100, client.synced())
  assert.equal((await client.rooms())[0].last.value, 1)
  t.mock.method(globalThis.TextDecoder.prototype, "decode", () => undefined)
  await assert.rejects(open(), /lacks TextDecoder/)
})

test("it polls behind a buffering proxy that times out early", async t => {
  const { gateway, open, within } = worldOf(t)
  const timeout = () => new Promise(resolve => setTimeout(resolve, 5000, new Response("", { status: 504 })))
  gateway.intercept = request => Promise.race([buffered(request), timeout()])
  gateway.room("a")
  const client = await open()
  await within(9000, client.synced())
  assert.equal((await client.rooms()).length, 1)
})
