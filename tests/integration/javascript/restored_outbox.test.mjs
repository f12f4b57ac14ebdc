// One device, before a backup, after it, and after its restore. test_restored_outbox.py runs this once for each STAGE.

import assert from "node:assert/strict"
import { test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"
import { sqliteStorage } from "../../support/javascript/sqlite_storage.mjs"

const { GATEWAY_URL: url, TOKEN, STORAGE, STAGE } = process.env
const WRITTEN = ["kept", "deleted", "begun again", "deleted and lost", "trimmed", "erased"]
const LOST = ["deleted and lost", "kept", "never stored"]

const STAGES = {
  async before(client) {
    for (const room of [...WRITTEN, "never stored"]) await client.join(room)
    for (const room of WRITTEN) await client.send(room, "old", { create: true })
    await client.synced()
  },

  async after(client) {
    const { promise, resolve } = Promise.withResolvers()
    let waiting = LOST.length
    client.on("delivered", () => --waiting || resolve())
    for (const room of LOST) await client.send(room, "new", { create: true })
    await promise
  },

  async restored(client) {
    await client.synced()
    const entries = (await client.outbox()).map(({ room, value, problem }) => [room, value, problem.type])
    assert.deepEqual(entries.sort(), LOST.map(room => [room, "new", "lost"]))
    const deleted = (await client.rooms()).filter(room => room.deleted).map(({ name, firstSeq }) => [name, firstSeq])
    assert.deepEqual(deleted.sort(), [["deleted and lost", 2], ["deleted", 2]])
  },
}

test(`the stage ${STAGE}`, async t => {
  if (STAGE === "after") {  // Without its stream, the device does not learn of the deletions.
    const realFetch = fetch
    t.mock.method(globalThis, "fetch", (target, request) =>
      target.pathname.endsWith("/sync") ? Promise.reject(new TypeError("lost")) : realFetch(target, request))
  }
  const client = await connect({ url, getToken: () => TOKEN, storage: sqliteStorage(STORAGE) })
  t.after(() => client.close())
  await STAGES[STAGE](client)
})
