// Follows the member's stream, and applies it to the database.
//
// Only the stream that began last may write. So a tab that wakes up with old events in its buffer cannot undo newer ones.

/** @import { State } from "../trilogue.js" */
/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { RoomRecord, WireEdit, WireMessage, WireUnread } from "./records.js" */
/** @import { StreamEvent } from "./sse.js" */

import { failure, hasType, isRefusal, TrilogueError } from "./errors.js"
import { newId } from "./ids.js"
import { keepEdits, keepMessage } from "./messages.js"
import { changeRoom, getRoom, keepOnly, keepPosition, keepRow, keepUnread, removeRoom, startOver } from "./rooms.js"
import { eventsOf } from "./sse.js"

/** One connection of the stream. */
class Connection {
  #id = newId()
  #member
  /** @type {Set<string>} */
  #listed = new Set()

  /** @param {string} member */
  constructor(member) {
    this.#member = member
  }

  /** @param {Transaction} tx @param {StreamEvent[]} events */
  async apply(tx, events) {
    if (events[0]?.name === "hello") await this.#begin(tx, events[0].data)
    if (await tx.get("stream") !== this.#id) {
      throw failure("superseded", "Another stream has begun, or the storage was cleared.")
    }
    for (const event of events) await this.#applyOne(tx, event)
  }

  /** @param {Transaction} tx @param {{ member: string, system: string }} hello */
  async #begin(tx, { member, system }) {
    if (member !== this.#member) {
      const message = `The gateway takes this client for ${member}, not for ${this.#member}. Does it have a key?`
      throw new TrilogueError({ type: "forbidden", status: 403, message })
    }
    if ((await tx.get("system") ?? system) !== system) await startOver(tx)
    tx.put("system", system)
    tx.put("stream", this.#id)
  }

  /**
   * Ignores the events of later releases.
   * @param {Transaction} tx @param {StreamEvent} event
   */
  async #applyOne(tx, { name, data }) {
    switch (name) {
      case "rooms":
        for (const row of data) {
          this.#listed.add(row.session)
          await keepRow(tx, row, this.#member)
        }
        break
      case "ready":
        await keepOnly(tx, this.#listed)
        break
      case "messages":
        await changeRoom(tx, data.session, room => this.#keepMessages(tx, room, data))
        break
      case "edits":
        await changeRoom(tx, data.session, room => keepStreamedEdits(tx, room, data))
        break
      case "read":
        await changeRoom(tx, data.session, room => keepPosition(room, data))
        break
      case "removed":
        this.#listed.delete(data.session)
        if (!(await getRoom(tx, data.session))?.joining) removeRoom(tx, data.session)
        break
      case "signal":
        tx.notify({ type: "signal", room: data.session, sender: data.sender, value: data.value })
        break
    }
  }

  /** @param {Transaction} tx @param {RoomRecord} room @param {{ messages: WireMessage[] } & WireUnread} event */
  async #keepMessages(tx, room, { messages, ...count }) {
    for (const message of messages) await keepMessage(tx, room, message, this.#member)
    room.streamSeq = Math.max(room.streamSeq, messages.at(-1)?.seq ?? 0)
    keepUnread(room, count)
    tx.notify({ type: "wrote", room: room.name, senders: messages.map(message => message.sender) })
  }
}

/** @param {Transaction} tx @param {RoomRecord} room @param {{ edits: WireEdit[], since: number, revision: number }} event */
async function keepStreamedEdits(tx, room, { edits, since, revision }) {
  if (revision <= room.revision) return
  const lacksEarlier = room.revision < since
  await keepEdits(tx, room, edits, lacksEarlier ? room.revision : revision)
  room.latestRevision = Math.max(room.latestRevision, revision)
}

/** @param {unknown} error @returns {State} */
function stateAfter(error) {
  if (!(error instanceof TrilogueError)) return "offline"
  if (error.status === 401 || error.status === 403) return "unauthorized"
  if (error.status === 429 || error.status >= 500) return "busy"
  return error.type === "superseded" ? "connecting" : "offline"
}

export class Stream {
  /** Whether a connection has listed all rooms, so that the stored seqs are known to be this server's. */
  isReady = false
  #gateway
  #database
  #setState
  #report
  #restart = new AbortController()
  #failures = 0
  #wasOffline = false
  #reported = ""

  /**
   * @param {Gateway} gateway @param {Database} database @param {(state: State) => void} setState
   * @param {(error: unknown) => void} report
   */
  constructor(gateway, database, setState, report) {
    this.#gateway = gateway
    this.#database = database
    this.#setState = setState
    this.#report = report
  }

  /** @param {AbortSignal} signal */
  async run(signal) {
    while (!signal.aborted) {
      this.#restart = new AbortController()
      const either = AbortSignal.any([signal, this.#restart.signal])
      try {
        await this.#follow(either)
      } catch (error) {
        if (!either.aborted) this.#fail(error)
      }
      this.isReady = false
      await this.#gateway.backOff(this.#failures++, either)
    }
  }

  restart() {
    this.#failures = 0
    this.#restart.abort()
  }

  /** @param {AbortSignal} signal */
  async #follow(signal) {
    const beganAt = Date.now()
    const connection = new Connection(this.#gateway.tokens.member)
    let hasBegun = false
    for await (const events of eventsOf(this.#gateway.follow("v1/sync", signal))) {
      this.#gateway.tokens.renewIfDue()
      if (!hasBegun && !events.length) continue
      await this.#database.write(tx => connection.apply(tx, events), events.length ? "write" : "read")
      if (signal.aborted) return
      if (!hasBegun && this.#wasOffline) this.#gateway.abandonSilentSince(beganAt)
      hasBegun = true
      this.#wasOffline = false
      if (!events.some(event => event.name === "ready")) continue
      this.isReady = true
      this.#failures = 0
      this.#reported = ""
      this.#setState("online")
      this.#gateway.retryNow()
    }
    if (this.#failures > 0) this.#setState("busy")  // It has ended before its rooms were complete.
  }

  /**
   * Reports what a retry will not cure, once.
   * @param {unknown} error
   */
  #fail(error) {
    const state = stateAfter(error)
    const isOwnFault = !(error instanceof TrilogueError) || hasType(error, "no-token") || isRefusal(error)
    if ((isOwnFault || state === "unauthorized") && String(error) !== this.#reported) {
      this.#reported = String(error)
      this.#report(error)
    }
    this.#wasOffline ||= hasType(error, "offline")
    this.#setState(state)
  }
}
