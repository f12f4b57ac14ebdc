import { appendFileSync } from "node:fs"
import { DatabaseSync } from "node:sqlite"

export function sqliteStorage(path) {
  if (path !== ":memory:") appendFileSync(path, "", { mode: 0o600 })  // Only this user may read the messages.
  const db = new DatabaseSync(path)
  db.exec("PRAGMA secure_delete = ON")  // Erased text leaves the file too.
  db.exec("CREATE TABLE IF NOT EXISTS records (key TEXT PRIMARY KEY, value TEXT)")
  const select = db.prepare("SELECT value FROM records WHERE key BETWEEN ? AND ? ORDER BY key")
  const replace = db.prepare("REPLACE INTO records VALUES (?, ?)")
  const remove = db.prepare("DELETE FROM records WHERE key BETWEEN ? AND ?")
  const table = {
    read: (from, to) => select.all(from, to).map(row => row.value),
    write: (key, value) => replace.run(key, value),
    remove: (from, to) => remove.run(from, to),
  }
  return {
    async transaction(work) {
      db.exec("BEGIN")
      try {
        const result = await work(table)
        db.exec("COMMIT")
        return result
      } catch (error) {
        db.exec("ROLLBACK")
        throw error
      }
    },
  }
}
