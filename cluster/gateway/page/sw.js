// Keeps the page's own files, so that it opens without a network. A new version shows from the second visit on.

const FILES = ["./", "style.css", "icon.svg", "main.js", "view.js", "sync.js", "database.js", "network.js"]
const URLS = FILES.map(name => new URL(name, location).href)
const CACHE = `trilogue ${registration.scope}`

// All files or none, so that the cache never holds parts of two versions.
const refresh = async () => (await caches.open(CACHE)).addAll(URLS.map(url => new Request(url, { cache: "no-cache" })))

addEventListener("install", event => event.waitUntil(refresh().then(() => skipWaiting())))
addEventListener("activate", event => event.waitUntil(clients.claim()))
addEventListener("message", event => event.waitUntil(refresh().catch(() => {})))  // a page has loaded
addEventListener("fetch", event => {
  const [url] = event.request.url.split(/[?#]/)
  if (URLS.includes(url)) event.respondWith(caches.match(url, { cacheName: CACHE }).then(kept => kept ?? fetch(event.request)))
})
