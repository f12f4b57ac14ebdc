// The package's own command finds no tests when it is installed (durable-streams, issue 284).
import { runConformanceTests } from "@durable-streams/server-conformance-tests"

runConformanceTests({ baseUrl: process.env.GATEWAY, longPollTimeoutMs: 300_000 })
