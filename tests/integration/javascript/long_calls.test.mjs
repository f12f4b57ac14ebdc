// Handles of real long calls, through the gateway with a key of test_javascript_long_calls.py.

import assert from "node:assert/strict"
import { createHmac } from "node:crypto"
import { writeFileSync } from "node:fs"
import { test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"

const { GATEWAY_URL: url, SECRET, SEEN_FILE } = process.env
const MEMBER = { read: [{ prefix: "" }], write: [{ prefix: "" }] }

function tokenOf(sub, trilogue, seconds) {
  const parts = [{ alg: "HS256" }, { sub, trilogue, exp: Math.ceil(Date.now() / 1000) + seconds }]
  const signed = parts.map(part => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".")
  return `${signed}.${createHmac("sha256", SECRET).update(signed).digest("base64url")}`
}

async function open(t, name, rights = MEMBER, lifetime = { seconds: 3600 }) {
  const client = await connect({ url, getToken: () => tokenOf(name, rights, lifetime.seconds) })
  t.after(() => client.close())
  return client
}

test("a call streams across an expired token and a reload, and a manager approves it", async t => {
  const realFetch = fetch
  const { promise: hasResumed, resolve } = Promise.withResolvers()
  t.mock.method(globalThis, "fetch", (address, request) => {
    if (request.headers?.["last-event-id"]) resolve()
    return realFetch(address, request)
  })
  const [boss, reloaded] = [await open(t, "boss", { ...MEMBER, trim: [{ prefix: "Agent/" }] }), await open(t, "ann")]
  const { seq } = await reloaded.start("Agent", "a/ü", "run")
  const lifetime = { seconds: 3 }
  const approve = async () => {
    await hasResumed
    lifetime.seconds = 3600
    await assert.rejects(reloaded.handle("Agent", "a/ü", seq).signal("approval"), { type: "forbidden" })
    assert.equal(await boss.handle("Agent", "a/ü", seq).signal("approval"), true)
  }
  const call = (await open(t, "ann", MEMBER, lifetime)).handle("Agent", "a/ü", seq)
  const events = []
  const follow = async () => {
    for await (const event of call.events()) {
      events.push(event)
      if (event.value === "wrong") writeFileSync(SEEN_FILE, "")
    }
  }
  await Promise.all([follow(), approve()])
  assert.deepEqual(events.map(event => event.values.join("")), ["> ", "> wrong", "> ", "> right\n", "> right\n😀"])
  assert.deepEqual([await call.result(), await call.cancel(), await call.signal("tool/1")], [true, false, false])
  const rest = await Array.fromAsync(reloaded.handle("Agent", "a/ü", seq).events({ after: events.at(-2).position }))
  assert.deepEqual(rest.map(event => event.value), ["😀"])
})

test("a signal whose response is lost counts once, and only its caller stops a call", async t => {
  const [ann, bob] = [await open(t, "ann"), await open(t, "bob")]
  const call = await ann.start("Agent", "b", "echo")
  const realFetch = fetch
  const losses = { left: 1 }
  t.mock.method(globalThis, "fetch", async (address, request) => {
    const response = await realFetch(address, request)
    if (String(address).includes("/signals/") && losses.left-- > 0) throw new TypeError("lost response")
    return response
  })
  assert.deepEqual(await Promise.all([call.signal("tool/1", 1), call.signal("tool/1", 2)]), [true, true])
  await assert.rejects(bob.handle("Agent", "b", call.seq).cancel(), { type: "forbidden" })
  const values = []
  for await (const { value } of call.events()) {
    values.push(value)
    if (value === 2) assert.deepEqual([await call.cancel({ running: false }), await call.cancel()], [false, true])
  }
  assert.deepEqual(values, [1, 2, "stopped"])
  await assert.rejects(call.result(), ({ error }) => error.type === "CallCancelled")
})

test("what cannot be started or followed is refused", async t => {
  const ann = await open(t, "ann")
  await assert.rejects(ann.start("Agent", "c", "peek"), /read-only/)
  await assert.rejects(ann.start("Agent", "c", "run", { more: 1 }), { type: "invalid-arguments" })
  await assert.rejects(ann.handle("Agent", "c", 1).events().next(), { type: "not-found" })
  assert.deepEqual(await ann.outbox(), [])
})
