// Parses the gateway's server-sent events, each of which has one line of JSON.

import { ForeignError, jsonOf } from "./responses.js"

/** @typedef {{ name: string, id: string, data: any }} StreamEvent */

/**
 * Yields the server-sent events of each chunk of text: none for a comment.
 * @param {AsyncIterable<string>} chunks
 */
export async function* eventsOf(chunks) {
  let rest = ""
  let name = ""
  let id = ""
  for await (const chunk of chunks) {
    const lines = chunk.split("\n")
    lines[0] = rest + lines[0]
    rest = lines.pop() ?? ""
    /** @type {StreamEvent[]} */
    const events = []
    for (const line of lines) {
      if (!line.trim()) name = ""
      if (line.startsWith("id:")) id = line.slice("id:".length).trim()
      if (line.startsWith("event:")) name = line.slice("event:".length).trim()
      if (line.startsWith("data:")) events.push({ name, id, data: dataOf(line.slice("data:".length)) })
    }
    yield Object.assign(events, { isComment: chunk.trim() === ":" })
  }
}

/** @param {string} text */
function dataOf(text) {
  const data = jsonOf(text)
  if (data === undefined) throw new ForeignError(200)
  return data
}
