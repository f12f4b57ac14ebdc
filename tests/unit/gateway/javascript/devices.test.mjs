// Listeners, tabs, a full storage and signing out, on a fake clock.

import assert from "node:assert/strict"
import { test } from "node:test"

import { tokenOf } from "../../../support/javascript/fake_gateway.mjs"
import { dump, isSend, record, sharedStorage, unreachable, upTo, worldOf } from "../../../support/javascript/world.mjs"

test("each message fires once, however listeners and clients come and go", async t => {
  const { gateway, online, pass } = worldOf(t)
  const [storage, values] = [sharedStorage(), []]
  gateway.append("a", "history")
  let client = await online({ storage })
  for (const number of upTo(6)) gateway.append("a", number)
  for (const round of upTo(6)) {
    await pass(100)
    const stop = client.on("message", ({ value }) => stop(values.push(value)))
    await pass(100)
    if (round % 2) continue
    await client.close()
    client = await online({ storage })
  }
  await client.close()
  await pass(100)
  gateway.append("granted meanwhile", 7)
  await pass(60_000)
  const later = record(await online({ storage }), "message")
  await pass(100)
  assert.deepEqual([...values, ...later.map(({ value }) => value)], upTo(7))
})

test("an actor is no room, and an erased message has no headers", async t => {
  const { gateway, online, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.append("a", 1, { headers: { file: "diagnosis.pdf" } })
  const client = await online({ storage })
  const messages = record(client, "message")
  gateway.push("rooms", [{ ...gateway.row("Room/a"), actor: true }])
  gateway.append("Room/a", "a call")
  gateway.erase("a", 1)
  await pass(100)
  assert.deepEqual([(await client.rooms()).map(({ name }) => name), messages], [["a"], []])
  assert.doesNotMatch(await dump(storage), /diagnosis/)
})

test("a full storage drops copies, and keeps what is unsent", async t => {
  const { gateway, online, pass, within } = worldOf(t)
  const inner = sharedStorage()
  const transaction = work => inner.transaction(async table => {
    const result = await work(table)
    if (table.read("", "\x7f").join("").length > 30_000) throw new DOMException("", "QuotaExceededError")
    return result
  })
  gateway.room("a")
  const client = await online({ storage: { transaction } })
  const messages = record(client, "message")
  gateway.intercept = request => isSend(request) ? unreachable() : request.serve()
  await client.send("a", "u".repeat(15_000))
  for (const number of upTo(30)) gateway.append("a", "x".repeat(number % 10 ? 2000 : 40_000))
  await pass(500)
  assert.deepEqual([client.state, messages.map(({ seq }) => seq)], ["online", upTo(30)])
  assert.equal((await client.messages("a")).length, 30)
  assert.equal((await client.messages("a", { stored: true })).length, 30)
  await assert.rejects(client.send("a", "v".repeat(20_000)), { name: "QuotaExceededError" })
  gateway.intercept = ({ serve }) => serve()
  await within(6000, client.synced())
  assert.deepEqual(gateway.values("a").slice(30), ["u".repeat(15_000)])
})

test("a tab with a token takes over from one without", async t => {
  const { errors, open, pass, within } = worldOf(t)
  const storage = sharedStorage()
  const old = await open({ storage, getToken: () => Promise.reject(new Error("signed out")) })
  await pass(1000)
  assert.deepEqual([old.problem.type, errors.splice(0).length], ["no-token", 1])
  await within(1000, (await open({ storage, getToken: () => tokenOf("ann", 600) })).synced())
})

test("a sign-out after a close ends all tabs, also a frozen one, and leaves only what is unsent", async t => {
  const { gateway, channels, online, pass, within } = worldOf(t)
  const storage = sharedStorage()
  gateway.append("lawyer", "advice")
  const tabs = [await online({ storage }), await online({ storage }), await online({ storage })]
  await tabs[0].send("lawyer", "question")
  await within(100, tabs[0].synced())
  gateway.intercept = request => request.method === "POST" ? unreachable() : request.serve()
  await Promise.all([tabs[0].read("lawyer"), tabs[0].send("kitchen", "unsent")])
  channels[2].isFrozen = true
  await tabs[0].close()
  await tabs[0].close({ forget: true })
  await pass(10_000)
  assert.deepEqual(tabs.map(({ state }) => state), ["closed", "closed", "closed"])
  assert.deepEqual(await storage.transaction(async table => table.read("position", "sent/\x7f")), [])
  assert.doesNotMatch(await dump(storage), /lawyer|advice|question/)
  assert.match(await dump(storage), /"value":"unsent"/)
})

test("messages fire from the first of two joins", async t => {
  const { gateway, open, pass } = worldOf(t)
  gateway.intercept = unreachable
  const client = await open()
  const messages = record(client, "message")
  let joinedAt
  for (const number of upTo(2)) {
    await client.join("a")
    joinedAt = new Date().toISOString()
    await pass(1000)
    gateway.append("a", number)
    await pass(1000)
  }
  gateway.intercept = ({ query, serve }) => {
    if (query.has("joined")) query.set("since", joinedAt)  // The gateway knows only the last join.
    return serve()
  }
  await pass(10_000)
  assert.deepEqual(messages.map(({ value }) => value), upTo(2))
})

test("a leave that fails keeps the queued read", async t => {
  const { gateway, online, within } = worldOf(t)
  gateway.append("a", 1)
  const client = await online()
  gateway.intercept = unreachable
  await client.read("a")
  await assert.rejects(client.leave("a"), { type: "offline" })
  gateway.intercept = ({ serve }) => serve()
  await within(7000, client.synced())
  assert.equal(gateway.room("a").position, 1)
})

test("a device that is in sync shows no text that was erased while it was closed", async t => {
  const { gateway, online, open, pass, within } = worldOf(t)
  const storage = sharedStorage()
  gateway.room("a")
  const first = await online({ storage })
  for (const text of ["secret", "other"]) gateway.append("a", text)
  await pass(100)
  await first.close()
  gateway.erase("a", 1)
  gateway.intercept = async ({ query, serve }) => {
    if (query.get("view") === "edits") await new Promise(resolve => setTimeout(resolve, 1000))
    return serve()
  }
  const client = await open({ storage })
  await within(1000, new Promise(resolve => client.on("state", () => client.state === "online" && resolve())))
  const messages = record(client, "message")
  await within(2000, client.synced())
  assert.doesNotMatch(await dump(storage), /secret/)
  await pass(100)
  assert.deepEqual(messages.map(({ value }) => value).filter(Boolean), ["other"])
})
