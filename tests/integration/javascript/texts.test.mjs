// Reads the rooms that test_texts.py has filled.

import assert from "node:assert/strict"
import { readFileSync } from "node:fs"
import { test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"

test("texts are exact, fetched or stored, and an old import is the last room", async t => {
  const client = await connect({ url: process.env.GATEWAY_URL })
  t.after(() => client.close())
  await client.synced()
  for (const [room, texts] of Object.entries(JSON.parse(readFileSync(process.env.TEXTS, "utf8")))) {
    for (const stored of [false, true]) {
      const messages = await client.messages(room, { stored })
      assert.deepEqual(messages.map(({ text, value }) => text ?? value), texts, room)
    }
  }
  const { name, last } = (await client.rooms()).at(-1)
  assert.deepEqual([name, last.sentAt], ["old", Number(process.env.SENT_AT_MS)])

  await client.join("inbox")
  await client.synced()
  assert.equal((await client.messages("inbox")).find(one => one.seq === 4).text, '"done"')
  await client.erase("inbox", 4)
  for (;;) {
    const changed = new Promise(resolve => client.on("change", resolve))
    const erased = (await client.messages("inbox", { stored: true })).find(one => one.edit === "erased")
    if (erased) return assert.equal(erased.text, undefined)
    await changed
  }
})
