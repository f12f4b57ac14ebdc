// Calls to a real actor, and the manual's first example, through the gateway without a key file of test_javascript_calls.py.

import assert from "node:assert/strict"
import { readFileSync } from "node:fs"
import { test } from "node:test"

import { connect } from "../../../gateway/javascript/trilogue.js"

const url = process.env.GATEWAY_URL

test("the manual's first example prints its message", async t => {
  const manual = readFileSync(new URL("../../../docs/guides/web/javascript.md", import.meta.url), "utf8")
  const code = manual.match(/```js\n(.*?)```/s)[1]
    .replace("http://127.0.0.1:4437/trilogue.js", import.meta.resolve("../../../gateway/javascript/trilogue.js"))
    .replace("http://127.0.0.1:4437", url)
    .replace("TOKEN", process.env.ANNS_TOKEN)
  const printed = new Promise(resolve => t.mock.method(console, "log", (...values) => resolve(values)))
  const { client } = await import(`data:text/javascript,${encodeURIComponent(`${code}\nexport { client }`)}`)
  t.after(() => client.close())
  assert.deepEqual(await printed, ["kitchen", 1, "ann", { text: "who wants tea?" }])
})

test("calls run once and in order, even if they are slow or their response is lost, and failures reject", async t => {
  const client = await connect({ url, getToken: () => process.env.ZOES_TOKEN })
  t.after(() => client.close())
  await client.synced()
  const realFetch = fetch
  t.mock.method(globalThis, "fetch", realFetch).mock.mockImplementationOnce(async (...request) => {
    await realFetch(...request)
    throw new TypeError("lost response")
  })
  const call = (method, args) => client.call("Counter", "a/ü", method, args)
  assert.deepEqual(await Promise.all([0, 3, 0].map(seconds => call("add", { seconds }))), [1, 2, 3])
  await assert.rejects(call("add", { seconds: -1 }), error => error.type === "call-rejected" && error.error.message === "Zoë")
  await assert.rejects(call("add", { minutes: 1 }), { type: "invalid-arguments" })
  assert.deepEqual([await call("add", { seconds: 0 }), await client.outbox()], [4, []])
})
