import assert from "node:assert/strict"
import { test } from "node:test"

import { problem } from "../../../support/javascript/fake_gateway.mjs"
import { dump, record, sharedStorage, unreachable, upTo, worldOf } from "../../../support/javascript/world.mjs"

const seqsOf = messages => messages.map(message => message.seq)

test("3,000 rooms open with one request, newest first", async t => {
  const { gateway, online } = worldOf(t)
  for (const number of upTo(3000)) {
    t.mock.timers.tick(1)
    gateway.append(`küche ${number}`, "é".repeat(20))
  }
  const client = await online()
  assert.deepEqual((await client.rooms()).map(room => room.name), upTo(3000).map(number => `küche ${3001 - number}`))
  assert.equal(gateway.requests.length, 1)
})

test("messages that the stream skips or repeats are emitted once, in order", async t => {
  const { gateway, online, pass } = worldOf(t)
  gateway.append("a", "before")
  const client = await online()
  const messages = record(client, "message")
  for (const number of upTo(30)) gateway.append("a", number, { isPushed: number % 10 === 0 })
  gateway.push("messages", { session: "a", messages: gateway.room("a").messages.slice(-2), unread: 31 })
  gateway.endStreams()
  gateway.append("a", 31)
  await pass(2000)
  assert.deepEqual(messages.map(message => message.value), upTo(31))
})

test("a range is fetched once, ends at a trim, and is available offline", async t => {
  const { gateway, online, pass } = worldOf(t)
  for (const number of upTo(40)) gateway.append("a", number)
  const client = await online()
  assert.deepEqual(seqsOf(await client.messages("a", { limit: 10, stored: true })), [40])
  await pass(100)
  gateway.room("a").first = 16
  assert.deepEqual(seqsOf(await client.messages("a", { before: 21 })), [16, 17, 18, 19, 20])
  gateway.intercept = unreachable
  assert.deepEqual(seqsOf(await client.messages("a", { limit: 10 })), upTo(40).slice(30))
  await assert.rejects(client.messages("a"), { type: "offline" })
})

test("erased text leaves the storage in every room, whether the client was online or not", async t => {
  const { gateway, online, pass } = worldOf(t)
  const storage = sharedStorage()
  for (const room of upTo(12)) for (const text of ["secret", "secret", "public"]) gateway.append(`${room}`, text)
  const client = await online({ storage })
  for (const room of upTo(12)) await client.messages(`${room}`)
  for (const room of upTo(12)) gateway.erase(`${room}`, 1)
  await pass(100)
  assert.equal((await dump(storage)).match(/secret/g).length, 12)
  gateway.endStreams()
  for (const room of upTo(12)) for (const seq of [2, 3]) gateway.erase(`${room}`, seq)
  await pass(1500)
  assert.doesNotMatch(await dump(storage), /secret|public/)
})

test("a string that this library has sent gets no quotes from an edit", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  gateway.append("a", "draft")
  const client = await online()
  await client.send("a", "draft")
  await within(1000, client.synced())
  const edits = [1, 2].map(seq => ({ seq, edit: "replaced", values: ["done"], text: '"done"' }))
  gateway.push("edits", { session: "a", since: 0, revision: 2, edits })
  await pass(100)
  const shown = [...await client.messages("a"), (await client.room("a")).last].map(({ text, value }) => text ?? value)
  assert.deepEqual(shown, ['"done"', "done", "done"])
})

test("a late response does not bring back erased text", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  const storage = sharedStorage()
  for (const text of ["secret", "public"]) gateway.append("a", text)
  const client = await online({ storage })
  gateway.intercept = request => new Promise(resolve => setTimeout(resolve, 1000, request.serve()))
  const reading = client.messages("a")
  await pass(100)
  gateway.erase("a", 1)
  assert.deepEqual((await within(2000, reading)).map(message => message.edit), ["erased", undefined])
  assert.doesNotMatch(await dump(storage), /secret/)
})

test("a removed room and a sign-out leave no messages, but keep the outbox", async t => {
  const { gateway, online, pass } = worldOf(t)
  const storage = sharedStorage()
  for (const name of ["live", "offline", "stays"]) gateway.append(name, `text of ${name}`)
  const client = await online({ storage })
  for (const name of ["live", "offline"]) gateway.rooms.delete(name)
  gateway.push("removed", { session: "live" })
  await pass(100)
  assert.deepEqual((await client.rooms()).map(room => room.name), ["offline", "stays"])
  gateway.endStreams()
  await pass(1500)
  assert.doesNotMatch(await dump(storage), /text of (live|offline)/)
  gateway.intercept = unreachable
  await client.send("stays", "unsent")
  await client.close({ forget: true })
  assert.deepEqual((await dump(storage)).match(/text of|unsent"}|"unsent",/g), ['"unsent",'])
})

test("joins and read positions wait for a connection, and a refused join spares the others", async t => {
  const { gateway, errors, online, within } = worldOf(t)
  for (const number of upTo(3)) gateway.append("a", number)
  const client = await online()
  gateway.intercept = unreachable
  await client.read("a", 2)
  for (const name of ["closed door", "__proto__"]) await client.join(name)
  assert.equal((await client.room("a")).unread, 1)
  gateway.intercept = request => "closed door" in (request.value ?? {}) ? problem(403, "forbidden") : request.serve()
  await within(2000, client.synced())
  assert.deepEqual((await client.rooms()).map(room => [room.name, room.joining]), [["a", false], ["__proto__", false]])
  assert.equal(gateway.room("a").position, 2)
  assert.deepEqual(errors.splice(0).map(error => [error.type, error.room]), [["forbidden", "closed door"]])
})

test("a read position from before a restore is not sent", async t => {
  const { gateway, online, pass } = worldOf(t)
  for (const number of upTo(3)) gateway.append("a", number)
  const client = await online()
  gateway.endStreams()
  gateway.system = "restored"
  gateway.room("a").messages.length = 1
  await pass(100)
  await client.read("a")
  await pass(3000)
  assert.deepEqual([gateway.room("a").position, (await client.room("a")).unread], [0, 1])
})

test("the storage keeps at most 2,000 live messages of a room", async t => {
  const { gateway, online, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.room("a")
  await online({ storage })
  for (const _ of upTo(2999)) gateway.append("a", "text", { isPushed: false })
  gateway.push("messages", { session: "a", messages: gateway.room("a").messages, unread: 0 })
  await pass(100)
  const kept = (await dump(storage)).match(/"text"/g).length - 1  // One is the room's preview.
  assert.ok(kept >= 1000 && kept <= 2000, `${kept}`)
})

test("typing is throttled, and expires", async t => {
  const { gateway, online, pass } = worldOf(t)
  gateway.room("a")
  const client = await online()
  for (const _ of upTo(110)) await pass(100).then(() => client.typing("a"))
  const told = gateway.requested("POST", "signal").map(request => request.value)
  assert.deepEqual(told.map(value => value.trilogue).toSorted(), Array(4).fill("typing"))
  for (const sender of ["bob", "eve"]) for (const value of told) gateway.push("signal", { session: "a", sender, value })
  gateway.append("a", "done", { sender: "eve" })
  await pass(100)
  assert.deepEqual(client.activity("a"), { typing: ["bob"], present: [] })
  await pass(6000)
  assert.deepEqual(client.activity("a"), { typing: [], present: [] })
})
