// Caches the page's files, so that it opens offline. A new version appears on the second visit.

const FILES = ["./", "style.css", "icon.svg", "main.js", "view.js", "sync.js", "database.js", "network.js"]
const URLS = FILES.map(name => new URL(name, location).href)
const CACHE = `trilogue ${registration.scope}`

// Cache all files or none, so that two versions are never mixed.
const refresh = async () => (await caches.open(CACHE)).addAll(URLS.map(url => new Request(url, { cache: "no-cache" })))

addEventListener("install", event => event.waitUntil(refresh().then(() => skipWaiting())))
addEventListener("activate", event => event.waitUntil(clients.claim()))
addEventListener("message", event => event.waitUntil(refresh().catch(() => {})))  // sent by each page after it loads
addEventListener("fetch", event => {
  const [url] = event.request.url.split(/[?#]/)
  if (URLS.includes(url)) event.respondWith(caches.match(url, { cacheName: CACHE }).then(kept => kept ?? fetch(event.request)))
})
