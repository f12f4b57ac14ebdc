// Follows the member's stream, and applies it to the database.
//
// Only the stream that began last may write. So a tab that wakes up with old events in its buffer cannot undo newer ones.
// A request has a summary of the stored rooms, so that the gateway sends only the rows that differ.
// If a stream stays silent while requests work, a proxy buffers it. The client then polls, and tries a stream now and then.

/** @import { Problem, State } from "../trilogue.js" */
/** @import { Database, Transaction } from "./database.js" */
/** @import { Gateway } from "./gateway.js" */
/** @import { RoomRecord, WireEdit, WireMessage, WireRow, WireUnread } from "./records.js" */
/** @import { StreamEvent } from "./sse.js" */

import { BrokenError, failure, hasType, isRefusal, problemOf, SilenceError, TrilogueError } from "./errors.js"
import { newId } from "./ids.js"
import { keepEdits, keepMessage } from "./messages.js"
import { ForeignError, streamError } from "./responses.js"
import { changeRoom, getRoom, keepOnly, keepPosition, keepRow, keepUnread, loseRoom, startOver } from "./rooms.js"
import { eventsOf } from "./sse.js"
import { NO_SUMMARY, storedRows, Summary, SUMMARY_HEADER } from "./summary.js"
import { Bell, controllerWith } from "./waiting.js"

const POLL_MAX_MS = 10_000
const PAUSE_MAX_MS = 250
const STEADY_MIN_MS = 1000
const POLLING_FIRST_MS = 60_000
const POLLING_MAX_MS = 3_600_000
const LARGE_HEADER_STATUSES = [400, 413, 431, 494]
const HEADER_ATTEMPTS_MAX = 3

/** One connection of the stream, or one series of polls. */
class Connection {
  #id = newId()
  #member
  /** @type {Set<string>} */
  #listed = new Set()
  #gateway
  /** When the current request began, and whether it has listed all rooms. */
  beganAt = 0
  isListed = false
  /** Whether the current request has the summary's header, and no response yet. */
  mayBeBlocked = false
  /** What the next poll continues. */
  cursor = ""
  /** What the current request has told the gateway. @type {Summary | undefined} */
  summary

  /** @param {Gateway} gateway */
  constructor(gateway) {
    this.#gateway = gateway
    this.#member = gateway.tokens.member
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
    if (this.summary?.system === system && !await this.summary.isStored(tx)) {
      throw failure("superseded", "The stored rooms have changed while the stream began.")
    }
    tx.put("system", system)
    if (!this.cursor) tx.put("stream", this.#id)
    this.#listed.clear()
  }

  /** @param {Transaction} tx @param {WireRow[]} rows */
  async #keepRows(tx, rows) {
    const { clock } = this.#gateway
    const listedAt = await tx.get("listed") ?? this.beganAt
    const absentAt = (joinedAt = listedAt) => clock.timeOf(Math.min(joinedAt, listedAt))
    for (const row of rows) {
      this.#listed.add(row.session)
      await keepRow(tx, row, this.#member, absentAt)
    }
  }

  /**
   * Ignores the events of later releases.
   * @param {Transaction} tx @param {StreamEvent} event
   */
  async #applyOne(tx, { name, data }) {
    switch (name) {
      case "rooms":
        await this.#keepRows(tx, data)
        break
      case "outdated":
        for (const session of this.summary?.outdated(data) ?? []) {
          if (!this.#listed.has(session)) await this.#lose(tx, session)
        }
        break
      case "ready":
        await keepOnly(tx, new Set([...this.#listed, ...(data.resumed && this.summary?.names()) || []]))
        tx.put("listed", this.beganAt)
        break
      case "messages":
        await changeRoom(tx, data.session, room => this.#keepMessages(tx, room, data))
        break
      case "edits":
        await changeRoom(tx, data.session, room => keepStreamedEdits(tx, room, data))
        break
      case "read":
        await changeRoom(tx, data.session, room => keepPosition(tx, room, data))
        break
      case "removed":
        this.#listed.delete(data.session)
        await this.#lose(tx, data.session)
        break
      case "signal":
        tx.notify({ type: "signal", room: data.session, sender: data.sender, value: data.value })
        break
    }
  }

  /** @param {Transaction} tx @param {string} name */
  async #lose(tx, name) {
    const room = await getRoom(tx, name)
    if (room) await loseRoom(tx, room)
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
  /** Whether the current connection has passed on a lone comment, which no buffer would. */
  #isLive = false
  #pollUntil = 0
  /** How long the last period of polling was, or 0 if streams work. */
  #pollingMs = 0
  /** It is kept until a gateway answers, so that attempts without a network are cheap. @type {Summary | undefined} */
  #summary
  /** Whether a proxy seems to refuse the summary's header. The next failure ends that, because a weak link needs the header. */
  #mustOmitSummary = false
  /** How many requests with that header have broken in a row, while the gateway answered in between. */
  #blockedAttempts = 0

  /**
   * @param {Gateway} gateway @param {Database} database @param {(state: State, problem?: Problem) => void} setState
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
      const either = this.#restart = controllerWith(signal)
      const isHopeful = await this.#connect(either.signal)
      this.isReady &&= isHopeful && this.#pollingMs > 0
      if (isHopeful) await new Bell().wait(either.signal, Math.random() * PAUSE_MAX_MS)
      else await this.#gateway.backOff(this.#failures++, either.signal)
      either.abort()
    }
  }

  restart() {
    this.#failures = 0
    this.#restart.abort()
  }

  /**
   * Uses one connection. Resolves to whether the next one may follow at once, as when a proxy limits their duration.
   * @param {AbortSignal} signal
   */
  async #connect(signal) {
    const connection = new Connection(this.#gateway)
    const polls = Date.now() < this.#pollUntil
    const wasSteady = () => connection.isListed && Date.now() - connection.beganAt >= STEADY_MIN_MS
    try {
      if (polls) return await this.#poll(connection, signal)
      await this.#follow(connection, "v1/sync", { signal })
      if (!connection.isListed && this.#failures > 0 && !signal.aborted) {
        this.#setState("busy", problemOf(failure("unavailable", "The stream has ended before its rooms were complete.")))
      }
      return wasSteady()
    } catch (error) {
      const isSilent = error instanceof SilenceError
      if (signal.aborted) return false
      if (hasType(error, "offline") && !isSilent && wasSteady()) return true
      this.#mustOmitSummary = error instanceof ForeignError && LARGE_HEADER_STATUSES.includes(error.foreignStatus)
      if (await this.#suspectsHeader(connection, error, signal)) return true
      if (signal.aborted) return false
      const hasTimedOut = isSilent || (error instanceof ForeignError && error.foreignStatus === 504)
      const mayBeBuffered = hasTimedOut && !polls && !this.#isLive
      if (!(mayBeBuffered && this.#pollingMs)) this.#fail(error)
      if (!mayBeBuffered || !(this.#pollingMs || await this.#gateway.isReachable(signal))) return false
      this.#pollingMs = Math.min(POLLING_MAX_MS, 4 * this.#pollingMs || POLLING_FIRST_MS)
      this.#pollUntil = Date.now() + this.#pollingMs
      return true
    }
  }

  /**
   * Resolves to whether the summary's header may have caused a failure. A server in front may not allow that header from other
   * origins, or may close the connection because of its size. Both look like a broken connection, but other requests work.
   * @param {Connection} connection @param {unknown} error @param {AbortSignal} signal
   */
  async #suspectsHeader(connection, error, signal) {
    const isSuspect = connection.mayBeBlocked && error instanceof BrokenError && await this.#gateway.isReachable(signal)
    this.#blockedAttempts = isSuspect ? this.#blockedAttempts + 1 : 0
    this.#mustOmitSummary ||= this.#blockedAttempts >= HEADER_ATTEMPTS_MAX
    return isSuspect
  }

  /** @param {Connection} connection @param {AbortSignal} signal */
  async #poll(connection, signal) {
    while (Date.now() < this.#pollUntil && !signal.aborted) {
      const path = `v1/sync?cursor=${connection.cursor}`
      const hadCursor = Boolean(connection.cursor)
      const last = await this.#follow(connection, path, { signal, extraMs: POLL_MAX_MS })
      if (last?.name !== "polled") return false
      connection.cursor = last.data.cursor
      if (hadCursor && !connection.cursor) continue  // The gateway needs the summary.
      await new Bell().wait(signal, Math.max(0, connection.beganAt + PAUSE_MAX_MS - Date.now()))
    }
    return true
  }

  /**
   * Applies one response, and resolves to its last event.
   * @param {Connection} connection @param {string} path @param {{ signal: AbortSignal, extraMs?: number }} request
   */
  async #follow(connection, path, request) {
    const hasSummary = !connection.cursor && !this.#mustOmitSummary
    const summary = hasSummary ? this.#summary ??= new Summary(await this.#database.read(storedRows)) : undefined
    const headers = this.#mustOmitSummary ? undefined : { [SUMMARY_HEADER]: summary?.header ?? NO_SUMMARY }
    Object.assign(connection, { beganAt: Date.now(), isListed: false, mayBeBlocked: Boolean(headers), summary })
    this.#isLive = false
    /** @type {StreamEvent | undefined} */
    let last
    for await (const events of eventsOf(this.#gateway.follow(path, { ...request, headers }))) {
      this.#summary = undefined
      this.#blockedAttempts = 0
      connection.mayBeBlocked = false
      this.#gateway.tokens.renewIfDue()
      if (!last && !events.length) continue
      if (!last && events[0].name === "problem") throw streamError(events[0].data)
      await this.#database.write(tx => connection.apply(tx, events), events.length ? "write" : "read")
      if (request.signal.aborted) return undefined
      if (!last && this.#wasOffline) this.#gateway.abandonSilentSince(connection.beganAt)
      last = events.at(-1) ?? last
      this.#wasOffline = false
      if (last?.name === "problem") throw streamError(last.data)
      if (events.isComment && connection.isListed) {
        this.#isLive = true
        this.#pollingMs = 0
      }
      if (!events.some(event => event.name === "ready")) continue
      const wasReady = this.isReady
      this.isReady = connection.isListed = true
      this.#failures = 0
      this.#reported = ""
      this.#setState("online")
      if (!wasReady) this.#gateway.retryNow()
    }
    return last
  }

  /**
   * Reports what a retry will not cure, once.
   * @param {unknown} error
   */
  #fail(error) {
    this.isReady = false
    const state = stateAfter(error)
    const isOwnFault = !(error instanceof TrilogueError) || hasType(error, "no-token") || isRefusal(error)
    if ((isOwnFault || state === "unauthorized") && String(error) !== this.#reported) {
      this.#reported = String(error)
      this.#report(error)
    }
    this.#wasOffline ||= hasType(error, "offline")
    this.#setState(state, problemOf(error instanceof TrilogueError ? error : failure("storage", String(error))))
  }
}
