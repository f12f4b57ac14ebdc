// Makes room in a full storage, by dropping copies of what the server has. The outbox is never touched.

/** @import { Transaction } from "./database.js" */

import { keyOf } from "./database.js"
import { dropMessages } from "./messages.js"
import { allRooms, withShortPreview } from "./rooms.js"

const KEPT_MESSAGES = 20

/**
 * The steps, of which each frees more. The first two only remove, because a full storage may refuse any other write.
 * @type {((tx: Transaction) => Promise<void>)[]}
 */
export const EVICTIONS = [
  async tx => {
    for (const room of await allRooms(tx)) dropMessages(tx, room.name, room.lastSeq - KEPT_MESSAGES)
  },
  async tx => tx.removeAll("message"),
  async tx => {
    for (const room of await allRooms(tx)) {
      const short = withShortPreview(room)
      if (short !== room) tx.put(keyOf("room", room.name), short)
    }
  },
]
