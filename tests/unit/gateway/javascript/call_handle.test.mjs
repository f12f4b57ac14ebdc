// The handle of a stored call when connections fail, on a fake clock.

import assert from "node:assert/strict"
import { test } from "node:test"

import { marked, problem } from "../../../support/javascript/fake_gateway.mjs"
import { record, sharedStorage, unreachable, worldOf } from "../../../support/javascript/world.mjs"

const emitted = (position, value) => `id:${position}\ndata:${JSON.stringify({ position, step: "", value })}\n\n`
const END = "event: end\ndata:{}\n\n"

/** Returns an event stream with this text. Unless it `ends`, it then stays silent. */
function streamOf(text, signal, ends) {
  const start = controller => {
    controller.enqueue(Buffer.from(text))
    if (ends) controller.close()
    else signal.addEventListener("abort", () => controller.error(signal.reason))
  }
  return new Response(new ReadableStream({ start }), { headers: { "content-type": "text/event-stream" } })
}

/** Lets each of `responses` answer one request about a stored call. The last one answers all further ones. */
function script(gateway, ...responses) {
  gateway.intercept = request => {
    if (request.route !== "result") return request.serve()
    return Promise.resolve((responses.length > 1 ? responses.shift() : responses[0])(request)).then(marked)
  }
}

async function all(events) {
  const list = []
  for await (const event of events) list.push(event)
  return list
}

test("events resume after a silent, a cut and a failed connection", async t => {
  const { gateway, online, within } = worldOf(t)
  const call = (await online()).handle("Agent", "a", 1)
  script(
    gateway,
    ({ signal }) => streamOf(emitted(3, "a"), signal, false),
    ({ signal }) => streamOf(`${emitted(4, null)}event: newer\ndata:{}\n\n${emitted(5, "c").slice(0, 20)}`, signal, true),
    unreachable,
    () => problem(503, "unavailable"),
    ({ signal }) => streamOf(emitted(5, "c") + END, signal, false),
  )
  const events = await within(25_000, all(call.events({ after: 2 })))
  assert.deepEqual(events.map(event => event.values), [["a"], ["a", null], ["a", null, "c"]])
  const requests = gateway.requested("GET", "result")
  assert.deepEqual(requests.map(({ headers }) => headers["last-event-id"]), [undefined, "3", "4", "4", "4"])
  assert.ok(requests.every(({ query, signal }) => query.get("after") === "2" && signal.aborted))
})

test("signals keep their keys and their order through retries, and a stop does not wait for them", async t => {
  const { gateway, online, within } = worldOf(t)
  const call = (await online()).handle("Agent", "a", 1)
  script(gateway, unreachable, () => Response.json({ cancelled: true }), ({ silence }) => silence(), () => problem(429, "x"),
    () => Response.json({ stored: true }))
  const signals = Promise.all([call.signal("a/b", 1), call.signal("a/b")])
  assert.equal(await within(100, call.cancel()), true)
  assert.deepEqual(await within(40_000, signals), [true, true])
  const sent = gateway.requested("POST", "result").filter(({ rest }) => rest.at(-1) === "a/b")
  const keys = sent.map(({ headers }) => headers["idempotency-key"])
  assert.deepEqual(sent.map(({ value }) => value), [1, 1, 1, 1, true])
  assert.deepEqual(keys.map(key => key === keys[0]), [true, true, true, true, false])
})

test("waits end with a refusal, an abort, a restore or the client", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  const client = await online()
  const waits = call => [call.result(), all(call.events()), call.signal("a"), call.cancel()]
  const typesOf = async promises => (await within(20_000, Promise.allSettled(promises))).map(({ reason }) => reason?.type)
  const call = client.handle("Agent", "a", 1)
  for (const [status, type] of [[403, "forbidden"], [501, "upgrade-needed"]]) {
    script(gateway, () => problem(status, type))
    assert.deepEqual(await typesOf(waits(call)), Array(4).fill(type))
  }

  script(gateway, ({ silence }) => silence())
  const stop = new AbortController()
  const aborted = [call.result({ signal: stop.signal }), all(call.events({ signal: stop.signal }))]
  await pass(100)
  stop.abort({ type: "mine" })
  assert.deepEqual(await typesOf(aborted), ["mine", undefined])

  const pending = waits(call)
  gateway.system = "restored"
  gateway.endStreams()
  assert.deepEqual(await typesOf(pending), Array(4).fill("reset"))
  const later = typesOf(waits(client.handle("Agent", "a", 1)))
  await Promise.all([client.close(), later.then(types => assert.deepEqual(types, Array(4).fill("closed")))])
})

test("a call that was started offline is stored after a reload, which learns its seq", async t => {
  const { gateway, open, pass, within } = worldOf(t)
  const storage = sharedStorage()
  gateway.intercept = unreachable
  const first = await open({ storage })
  const started = assert.rejects(first.start("Agent", "a", "slow"), { type: "closed" })
  await pass(1000)
  await within(2000, Promise.all([first.close(), started]))
  gateway.intercept = request => request.serve()
  const second = await open({ storage })
  const delivered = record(second, "delivered")
  await within(10_000, second.synced())
  assert.deepEqual(delivered.map(({ call, seq }) => [call, seq]), [[{ actorClass: "Agent", id: "a", method: "slow" }, 1]])
  assert.deepEqual([await second.outbox(), gateway.requested("GET", "result")], [[], []])
})

test("mistakes fail at the call", async t => {
  const client = await worldOf(t).online()
  assert.throws(() => client.handle("Agent", "a", "1"), /seq must be a whole number/)
  const call = client.handle("Agent", "a", 1)
  await assert.rejects(call.cancel(false), /must be an object/)
  await assert.rejects(call.cancel({ runing: false }), /no option "runing"/)
  await assert.rejects(call.signal(true), /a signal's name must be a string/)
  await assert.rejects(call.signal("a", NaN), /not a JSON value/)
  await assert.rejects(call.events({ after: -1 }).next(), /after must be a whole number/)
})
