// Caches the files of the page and of the client library, so that the page opens offline. A new version appears on the second visit.

const worker = /** @type {ServiceWorkerGlobalScope} */ (/** @type {unknown} */ (self))
const FILES = [
  "./", "style.css", "icon.svg", "main.js", "account.js", "chat.js", "database.js", "dom.js", "leaving.js", "places.js",
  "receipts.js", "view.js",
]
const CACHE = `trilogue ${worker.registration.scope}`
// A browser has six connections to a host. Without a deadline, a download over silent ones would keep them from the client.
const DOWNLOAD_MAX_MS = 15_000

const urlOf = (/** @type {string} */ name) => new URL(name, worker.location.href).href
const isOurs = (/** @type {string} */ url) =>
  [...FILES, "trilogue.js"].map(urlOf).includes(url) || url.startsWith(urlOf("trilogue/"))

async function refresh() {
  /** @type {RequestInit} */
  const options = { cache: "no-cache", signal: AbortSignal.timeout(DOWNLOAD_MAX_MS) }
  const library = await (await fetch("trilogue/files.json", options)).json()
  const urls = [...FILES, ...library].map(urlOf)
  const cache = await caches.open(CACHE)
  await cache.addAll(urls.map(url => new Request(url, options)))  // all files or none, so that two versions are never mixed
  for (const old of await cache.keys()) if (!urls.includes(old.url)) await cache.delete(old)
}

worker.addEventListener("install", event => event.waitUntil(refresh().then(() => worker.skipWaiting())))
worker.addEventListener("activate", event => event.waitUntil(worker.clients.claim()))
worker.addEventListener("message", event => event.waitUntil(refresh().catch(() => {})))  // sent by each page after it loads
worker.addEventListener("fetch", event => {
  const url = event.request.url.replace(/[?#].*/, "")
  if (isOurs(url)) event.respondWith(caches.match(url, { cacheName: CACHE }).then(kept => kept ?? fetch(event.request)))
})
