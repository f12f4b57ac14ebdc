// Reads the rooms that test_texts.py has filled.

import assert from "node:assert/strict"
import { readFileSync } from "node:fs"
import { test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"

test("texts are exact, fetched or stored, and an old import is the last room", async t => {
  const client = await connect({ url: process.env.GATEWAY_URL, getToken: () => process.env.TOKEN })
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

test("an edit is shown as its editor wrote it, whoever sent the original", async t => {
  const client = await connect({ url: process.env.GATEWAY_URL, getToken: () => process.env.TOKEN })
  t.after(() => client.close())
  const room = "corrected"
  await client.join(room)
  await client.send(room, "draft")
  await client.synced()
  const shown = async seq => {
    const { text, value } = (await client.messages(room, { stored: true })).find(one => one.seq === seq)
    return text ?? value
  }
  while ((await client.messages(room)).length < 3) await new Promise(resolve => setTimeout(resolve, 20))
  for (const seq of [1, 2, 3]) {
    for (const value of ["see you at 6", '"quoted"', "3.10", 42, [1], { a: 1 }]) {
      await client.edit(room, seq, value)
      assert.deepEqual(await shown(seq), value)
    }
    const headers = { "content-type": "application/json", authorization: `Bearer ${process.env.TOKEN}` }
    const request = { method: "PUT", headers, body: '"posted"' }
    assert.ok((await fetch(new URL(`v1/message/${room}/${seq}`, process.env.GATEWAY_URL), request)).ok)
    await client.edit(room, seq % 3 + 1, "fetches the edits")
    assert.equal(await shown(seq), '"posted"')
  }
})
