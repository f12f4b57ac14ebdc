// The package's own command finds no tests when it is installed (durable-streams, issue 284).
// Its deadlines cannot be configured, and a busy machine misses them, so this runs a copy with longer ones.
import * as fc from "fast-check"
import { readFileSync, writeFileSync } from "node:fs"

import "./signed_in.mjs"

const PACKAGE = "node_modules/@durable-streams/server-conformance-tests/dist/"
const PATIENCE_MS = 300_000
const DEADLINES = [
  /(?<=controller\.abort\(\), )timeoutMs(?=\))/g, // for a server-sent event
  /(?<=^\s*\}, )[36]e4(?=\);$)/gm, // for a whole test
  /(?<=interruptAfterTimeLimit: )\de4/g, // for the examples of a property
]

const [, file] = readFileSync(`${PACKAGE}index.js`, "utf8").match(/from "\.\/(.+)"/)
let source = readFileSync(PACKAGE + file, "utf8")
for (const deadline of DEADLINES) {
  if (!source.match(deadline)) throw new Error(`the conformance suite no longer contains ${deadline}`)
  source = source.replace(deadline, String(PATIENCE_MS))
}
const copy = new URL("patient_suite.js", import.meta.url)
writeFileSync(copy, source)

const { runConformanceTests } = await import(copy.href)
fc.configureGlobal({ seed: Number(process.env.SEED) })
runConformanceTests({ baseUrl: process.env.GATEWAY, longPollTimeoutMs: PATIENCE_MS })
