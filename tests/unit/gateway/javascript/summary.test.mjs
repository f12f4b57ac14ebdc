// The summary of the stored rooms that a connection sends.

import assert from "node:assert/strict"
import { createHash } from "node:crypto"
import { test } from "node:test"

import { hashOf } from "../../../../gateway/javascript/trilogue/sha256.js"
import { sharedStorage, unreachable, worldOf } from "../../../support/javascript/world.mjs"

test("the hash is the beginning of SHA-256", () => {
  for (let length = 0; length < 300; length++) {
    const text = "ü😀".repeat(length % 3) + "x".repeat(length)
    assert.equal(hashOf(text), createHash("sha256").update(text).digest().readUInt32BE())
  }
})

test("a connection starts again if the storage has changed since its summary", async t => {
  const { gateway, within, online, open, pass } = worldOf(t)
  const storage = sharedStorage()
  gateway.append("a", 1)
  await within(2000, (await online({ storage })).close())
  gateway.intercept = async ({ route, serve }) => {
    if (route === "sync") await storage.transaction(async table => table.remove("room/a", "room/a"))
    return serve()
  }
  const client = await open({ storage })
  await pass(100)
  await within(3000, client.synced())
  const summaries = gateway.requested("GET", "sync").map(({ headers }) => headers["trilogue-rooms"].split(".")[0])
  assert.deepEqual(summaries, ["none", "first", "none"])
})

test("a client gets online if a server in front does not allow the header", async t => {
  const { gateway, within, open } = worldOf(t)
  gateway.append("a", 1)
  gateway.intercept = ({ headers, serve }) => "trilogue-rooms" in headers ? unreachable() : serve()
  const client = await open()
  await within(2000, client.synced())
  assert.deepEqual((await client.rooms()).map(room => room.name), ["a"])
})

test("a link that loses requests does not make the client give up the header", async t => {
  const { gateway, within, open } = worldOf(t)
  const lost = [true, false, true, false, true, true, true, false]
  gateway.intercept = ({ route, serve }) => route && lost.shift() ? unreachable() : serve()
  await within(10_000, (await open()).synced())
  assert.deepEqual(gateway.requested("GET", "sync").map(({ headers }) => headers["trilogue-rooms"]), Array(5).fill("none"))
})

test("a leave sends the queued read position first", async t => {
  const { gateway, within, online } = worldOf(t)
  gateway.append("a", 1)
  const client = await online()
  gateway.intercept = ({ route, serve, silence }) =>
    route === "read" && gateway.requested("POST", "read").length === 1 ? silence() : serve()
  await client.read("a")
  await within(1000, new Promise(resolve => setTimeout(resolve, 200)))
  await within(1000, client.leave("a"))
  assert.deepEqual(gateway.requested("POST", "read").slice(1).map(({ value }) => value.a?.seq ?? null), [1, null])
})
