import assert from "node:assert/strict"
import { test } from "node:test"

import { marked, problem, tokenOf } from "../../../support/javascript/fake_gateway.mjs"
import { dump, isSend, record, sharedStorage, upTo, worldOf } from "../../../support/javascript/world.mjs"

for (const [tunnelMs, text] of [[100, "x"], [9000, "x"], [31_000, "x"], [47_000, "x"], [9000, "x".repeat(500_000)]]) {
  test(`15 s after a tunnel of ${tunnelMs} ms, the stream works and ${text.length} bytes are sent`, async t => {
    const { gateway, online, pass } = worldOf(t)
    gateway.room("a")
    const client = await online()
    for (const stream of gateway.streams) stream.held = []
    gateway.intercept = request => request.silence()
    await client.send("a", text)
    await pass(tunnelMs)
    gateway.intercept = request => request.serve()
    gateway.append("a", "news")
    await pass(15_000)
    assert.deepEqual([client.state, await client.outbox(), (await client.room("a")).lastSeq], ["online", [], 2])
  })
}

test("six dead connections in the pool cost one timeout", async t => {
  const { gateway, online, within } = worldOf(t)
  gateway.room("a")
  const client = await online()
  let dead = 6
  gateway.intercept = request => dead-- > 0 ? request.silence() : request.serve()
  await client.send("a", 1)
  await within(15_000, client.synced())
  assert.deepEqual(gateway.values("a"), [1])
})

test("a slow upload and a slow download are not cut off", async t => {
  const { gateway, online, within } = worldOf(t)
  gateway.room("a")
  const client = await online()
  const delay = ms => new Promise(resolve => setTimeout(resolve, ms))
  const letters = [..."[1,2,3]"]
  const pull = async body => {
    await delay(6000)
    if (letters.length) body.enqueue(Buffer.from(letters.shift()))
    else body.close()
  }
  gateway.intercept = request =>
    isSend(request) ? delay(40_000).then(request.serve) : marked(new Response(new ReadableStream({ pull })))
  await client.send("a", "x".repeat(100_000))
  assert.deepEqual(await within(60_000, client.request("GET", "v1/slow")), [1, 2, 3])
  assert.deepEqual([gateway.requested("POST", "stream").length, await client.outbox()], [1, []])
})

test("a token is renewed before it expires", async t => {
  const { gateway, online, pass } = worldOf(t)
  const statuses = new Set()
  gateway.intercept = async request => {
    const response = await request.serve()
    statuses.add(response.status)
    return response
  }
  gateway.room("a")
  const getToken = t.mock.fn(() => tokenOf("ann", 30))
  const client = await online({ member: undefined, getToken })
  await pass(100_000)
  await client.send("a", 1)
  await pass(100)
  assert.deepEqual([client.member, gateway.values("a"), [...statuses]], ["ann", [1], [200]])
  assert.ok(getToken.mock.callCount() <= 5)
})

test("a rejected token keeps the outbox, causes no fast loop, and is replaced by reconnect", async t => {
  const { gateway, errors, open, pass, within } = worldOf(t)
  gateway.room("a")
  let token = tokenOf("ann", -1)
  const client = await open({ getToken: () => token })
  await client.send("a", 1)
  await pass(20_000)
  assert.deepEqual([client.state, errors.splice(0).map(error => error.type)], ["unauthorized", ["invalid-token"]])
  assert.ok(gateway.requests.length <= 14)
  token = tokenOf("bob", 60)
  client.reconnect()
  await pass(100)
  assert.match(errors.pop().message, /for bob, not for ann/)
  token = tokenOf("ann", 60)
  client.reconnect()
  await within(200, client.synced())
  assert.deepEqual(gateway.values("a"), [1])
})

test("a 401 renews the token at once, and a callback that hangs is called again", async t => {
  const { gateway, errors, open, within } = worldOf(t)
  const tokens = [new Promise(() => {}), tokenOf("ann", 100), tokenOf("ann", 200)]
  const client = await open({ getToken: () => tokens.shift() })
  await within(15_000, client.synced())
  assert.deepEqual(errors.splice(0).map(error => error.type), ["no-token"])
  const responses = [problem(401, "invalid-token"), marked(new Response("1"))]
  gateway.intercept = () => responses.shift()
  assert.deepEqual([await client.request("GET", "v1/me"), tokens], [1, []])
})

test("eight tabs share one stream, also after its tab has closed", async t => {
  const { gateway, open, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.room("a")
  const tabs = await Promise.all(upTo(8).map(() => open({ storage })))
  const heard = tabs.map(tab => record(tab, "message"))
  await pass(2000)
  for (const [index, tab] of tabs.entries()) {
    assert.deepEqual([gateway.streams.size, tab.state], [1, "online"])
    await tab.send("a", index + 1)
    await pass(200)
    await tab.close()
    await pass(2000)
  }
  assert.deepEqual(heard.map(messages => messages.map(message => message.value)), upTo(8).map(upTo))
})

test("a tab replaces a frozen leader, whose old events are ignored when it wakes", async t => {
  const { gateway, channels, online, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.room("a")
  await online({ storage })
  const second = await online({ storage })
  const [stream] = gateway.streams
  const held = stream.held = []
  channels[0].isFrozen = true
  gateway.append("gone", "secret")
  gateway.push("rooms", [gateway.row("gone")])
  gateway.rooms.delete("gone")
  await second.send("a", 1)
  await pass(5500)
  assert.deepEqual([gateway.values("a"), gateway.streams.size], [[1], 2])
  stream.held = undefined
  channels[0].isFrozen = false
  stream.write(held.join(""))
  await pass(100)
  assert.doesNotMatch(await dump(storage), /secret/)
  await pass(5000)
  assert.deepEqual([gateway.values("a"), gateway.streams.size], [[1], 1])
})

test("requests keep the prefix of the gateway's address", async t => {
  const { gateway, online } = worldOf(t)
  const paths = []
  globalThis.fetch = (url, request) => {
    paths.push(url.pathname)
    return gateway.fetch(new URL(url.href.replace("/chat", "")), request)
  }
  const client = await online({ url: "http://gateway.invalid/chat" })
  await client.create("a/b")
  await client.request("GET", "/v1/me")
  assert.deepEqual(paths, ["/chat/v1/sync", "/chat/v1/stream/a%2Fb", "/chat/v1/me"])
})

test("a cleared storage is filled again", async t => {
  const { gateway, online, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.append("a", 1)
  const client = await online({ storage })
  await storage.transaction(async table => table.remove("", "\x7f"))
  await pass(7000)
  assert.deepEqual((await client.rooms()).map(room => room.last.value), [1])
})

test("a stream of presence may pause for 20 s, and is replaced after 30 s", async t => {
  const { gateway, online, pass } = worldOf(t)
  const client = await online()
  const event = 'event: presence\ndata:{"session":"a","connected":["bob"]}\n\n'
  const headers = { "content-type": "text/event-stream" }
  const watch = signal => new ReadableStream({
    start(body) {
      body.enqueue(Buffer.from(event))
      signal.addEventListener("abort", () => body.error(signal.reason))
    },
  })
  gateway.intercept = ({ route, signal, serve }) => route === "presence" ? marked(new Response(watch(signal), { headers })) : serve()
  client.presence("a")
  await pass(20_000)
  assert.deepEqual([client.activity("a").present, gateway.requested("GET", "presence").length], [["bob"], 1])
  await pass(12_000)
  assert.equal(gateway.requested("GET", "presence").length, 2)
})
