// Writes 0, 1, 2 … with the official client until its input ends, and follows them by SSE and by long polls. Prints what came.
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client"
import { setTimeout as sleep } from "node:timers/promises"

const url = process.argv[2], headers = { authorization: `Bearer ${process.env.TOKEN}` }, errors = []
const handle = await DurableStream.create({ url, headers, contentType: "application/json" })
const readers = ["sse", "long-poll"].map(async live => Array.fromAsync((await stream({ url, headers, offset: "-1", live })).jsonStream()))
const producer = new IdempotentProducer(handle, "writer", { autoClaim: true, onError: error => errors.push(String(error)) })

let written = 0, goesOn = true
process.stdin.on("end", () => (goesOn = false)).resume()
while (goesOn) {
  producer.append(JSON.stringify(written++))
  await sleep(written % 3 ? 0 : 20)
}
await producer.close()
console.log(JSON.stringify({ written, errors, read: await Promise.all(readers) }))
