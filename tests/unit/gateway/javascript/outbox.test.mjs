import assert from "node:assert/strict"
import { test } from "node:test"

import { problem } from "../../../support/javascript/fake_gateway.mjs"
import { isSend, record, sharedStorage, unreachable, upTo, worldOf } from "../../../support/javascript/world.mjs"

test("a message is retried after 1, 3, 5 and 5 seconds, with jitter", async t => {
  const { gateway, online, pass } = worldOf(t)
  const client = await online()
  gateway.intercept = request => isSend(request) ? problem(503, "unavailable") : request.serve()
  for (const room of upTo(10)) await client.send(`room ${room}`, 1)
  await pass(18_000)
  const delays = upTo(10).map(room => {
    const times = gateway.requests.filter(request => request.name === `room ${room}`).map(request => request.at)
    return upTo(4).map(attempt => times[attempt] - times[attempt - 1])
  })
  for (const ofRoom of delays) {
    for (const [index, ms] of [1000, 3000, 5000, 5000].entries()) {
      assert.ok(Math.abs(ofRoom[index] - ms) <= ms / 5 + 100, `${ofRoom}`)
    }
  }
  assert.ok(new Set(delays.map(ofRoom => ofRoom[2])).size > 2)
})

test("lost responses and reloads store each message once, in order", async t => {
  const { gateway, open, pass, within } = worldOf(t)
  const storage = sharedStorage()
  gateway.room("a")
  let count = 0
  gateway.intercept = async request => {
    if (!isSend(request)) return unreachable()  // Without a stream, only the producer's number can prevent a duplicate.
    const response = await request.serve()
    return ++count % 3 ? unreachable() : response
  }
  for (const number of upTo(10)) {
    const client = await open({ storage })
    await client.send("a", number)
    await pass(1700)
    await client.close()
  }
  gateway.intercept = request => request.serve()
  await within(1000, (await open({ storage })).synced())
  assert.deepEqual(gateway.values("a"), upTo(10))
})

test("a refused message is reported, blocks no later one, and is stored once by a retry", async t => {
  const { gateway, open, pass } = worldOf(t)
  gateway.room("a")
  const script = [request => (request.serve(), unreachable()), () => problem(400, "forbidden")]
  gateway.intercept = request => isSend(request) ? script.shift()?.(request) ?? request.serve() : unreachable()
  const client = await open()
  const refused = record(client, "refused")
  const id = await client.send("a", 1)
  await client.send("a", 2)
  await pass(2000)
  assert.deepEqual(refused.map(entry => [entry.id, entry.problem.type]), [[id, "forbidden"]])
  assert.deepEqual(await client.outbox(), refused)
  await client.retry(id)
  await pass(100)
  assert.deepEqual([gateway.values("a"), await client.outbox()], [[1, 2], []])
})

test("a send creates its room only if it is asked to", async t => {
  const { gateway, online, within } = worldOf(t)
  const client = await online()
  await client.send("a", 1)
  await client.send("b", 2, { create: true })
  await within(1000, assert.rejects(client.synced(), { type: "not-found" }))
  assert.deepEqual([...gateway.rooms.keys()], ["b"])
  assert.deepEqual((await client.outbox()).map(entry => entry.problem.type), ["not-found"])
})

test("a refusal that nobody has seen fails the next synced or close, once", async t => {
  const { online, pass, within } = worldOf(t)
  const waysToSee = [undefined, client => client.outbox(), client => client.synced().catch(() => {})]
  for (const end of ["synced", "close"]) {
    for (const see of [...waysToSee, "listener"]) {
      const client = await online()
      if (see === "listener") client.on("refused", () => {})
      for (const value of [1, 2]) await client.send("missing", value)
      await pass(1000)
      if (typeof see === "function") await within(1000, see(client))
      if (!see) await within(2000, assert.rejects(client[end](), { type: "not-found", message: /2 of the messages.*missing/ }))
      await within(2000, client[end]())
    }
  }
})

test("a failing room delays no other, and discarding its message frees it", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  for (const name of "ab") gateway.room(name)
  const client = await online()
  gateway.intercept = request => request.value?.[0] === "stuck" ? problem(503, "unavailable") : request.serve()
  const id = await client.send("a", "stuck")
  await client.send("a", 1)
  await client.send("b", 2)
  await pass(100)
  assert.deepEqual([gateway.values("a"), gateway.values("b")], [[], [2]])
  await client.discard(id)
  await within(2000, client.synced())
  assert.deepEqual(gateway.values("a"), [1])
})

test("a login page's 200 is not an ack", async t => {
  const { gateway, open, pass } = worldOf(t)
  gateway.intercept = () => new Response("{}")
  const client = await open()
  await client.send("a", 1)
  await pass(3000)
  assert.deepEqual([client.state, (await client.outbox()).map(entry => entry.problem)], ["offline", [undefined]])
})

test("after a restore, waiting messages are sent, and lost ones are reported and can be retried", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  const room = gateway.room("a")
  const client = await online()
  const resets = record(client, "reset")
  for (const value of ["kept", "lost"]) await client.send("a", value)
  await within(1000, client.synced())
  gateway.intercept = unreachable
  gateway.endStreams()
  await client.send("a", "waiting")
  room.messages.pop()
  for (const seqs of room.producers.values()) seqs.pop()
  gateway.system = "restored"
  gateway.intercept = request => request.serve()
  await pass(3000)
  const [lost, ...others] = await client.outbox()
  assert.deepEqual([resets.length, lost.value, lost.problem.type, others], [1, "lost", "lost", []])
  await client.retry(lost.id)
  await within(1000, client.synced())
  assert.deepEqual((await client.messages("a")).map(message => message.value), ["kept", "waiting", "lost"])
})

test("after a restore, a message does not return from a room that the member may no longer read", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  const room = gateway.room("a")
  const client = await online()
  const resets = record(client, "reset")
  await client.send("a", "erased since")
  await within(1000, client.synced())
  gateway.intercept = unreachable
  gateway.endStreams()
  await pass(100)
  room.messages.pop()
  gateway.system = "restored"
  gateway.intercept = request => request.route === "stream" ? problem(403, "forbidden") : request.serve()
  await pass(10_000)
  assert.deepEqual([resets.length, await client.outbox()], [1, []])
})

test("a call whose response is lost runs once, and a slow call delays no later one", async t => {
  const { gateway, online, within } = worldOf(t)
  const client = await online()
  let losses = 2
  gateway.intercept = async request => {
    const response = await request.serve()
    return request.route === "actor" && losses-- > 0 ? unreachable() : response
  }
  const slow = client.call("Room", "a/b", "slow")
  assert.deepEqual(await within(6000, client.call("Room", "a/b", "echo", { x: 1 })), { x: 1 })
  assert.equal(gateway.calls.size, 2)
  gateway.calls.values().next().value.result = "done"
  assert.equal(await within(3000, slow), "done")
})

test("a call that was attempted a day ago is uncertain, and one that never was is sent", async t => {
  const { gateway, online, open, pass, within } = worldOf(t)
  const storage = sharedStorage()
  const first = await online({ storage })
  gateway.intercept = unreachable
  const attempted = assert.rejects(first.call("Room", "a", "echo", { n: 1 }), { type: "closed" })
  await pass(100)
  gateway.endStreams()
  await pass(2000)
  const waiting = assert.rejects(first.call("Room", "b", "echo", { n: 2 }), { type: "closed" })
  await pass(2000)
  await Promise.all([first.close(), attempted, waiting])
  t.mock.timers.tick(24 * 3600_000)
  gateway.intercept = request => request.serve()
  const second = await open({ storage })
  await within(3000, second.synced())
  assert.deepEqual((await second.outbox()).map(entry => [entry.value, entry.problem.type]), [[{ n: 1 }, "uncertain"]])
  assert.deepEqual([...gateway.calls.values()].map(call => call.result), [{ n: 2 }])
})

test("closing with an outbox in memory waits for it, and says if that was in vain", async t => {
  const { gateway, open, within } = worldOf(t)
  gateway.room("a")
  const [first, second] = [await open(), await open()]
  for (const number of upTo(3)) await first.send("a", number)
  await within(1000, first.close())
  assert.deepEqual(gateway.values("a"), upTo(3))
  gateway.intercept = unreachable
  await second.send("a", 4)
  await assert.rejects(within(12_000, second.close()), { type: "unsent" })
})

test("a failed save rejects the send, and stores nothing", async t => {
  const { online } = worldOf(t)
  const inner = sharedStorage()
  const write = table => async (key, value) => value.includes("too much") ? assert.fail("full") : table.write(key, value)
  const storage = { transaction: work => inner.transaction(table => work({ ...table, write: write(table) })) }
  const client = await online({ storage })
  await assert.rejects(client.send("a", "too much"), /full/)
  assert.deepEqual(await client.outbox(), [])
  await client.synced()
})

test("mistakes are rejected at once, with their cause", async t => {
  const { online, open } = worldOf(t)
  const storage = sharedStorage()
  const client = await online({ storage })
  const mistakes = [
    [() => client.send("a"), /undefined is not a JSON value/],
    [() => client.send("a", { x: NaN }), /NaN is not/],
    [() => client.send("..", 1), /URLs drop/],
    [() => client.send({ name: "a" }, 1), /must be a string/],
    [() => client.call("Room", "a", "invite", ["bob"]), /named arguments/],
    [() => client.erase("a", "1"), /whole number/],
    [() => client.request("GET", "//other.invalid/"), /must be below/],
    [async () => client.on("messages", () => {}), /no event "messages"/],
    [() => open({ url: "localhost:4437" }), /gateway's address/],
    [() => open({ token: "x" }), /no option "token"/],
    [() => open({ getToken: undefined }), /trilogue tokens http/],
    [() => open({ storage, member: "bob" }), /belongs to ann/],
  ]
  for (const [mistake, cause] of mistakes) await assert.rejects(mistake, cause)
  assert.deepEqual(await client.outbox(), [])
})
