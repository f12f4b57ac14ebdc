// A service worker that lets the page open offline. It keeps the page and the client's modules, but prefers the network.

const GATEWAY = new URLSearchParams(location.search).get("gateway")
const PAGE = new URL("./", location).href
const NETWORK_MAX_MS = 3000

async function keepFiles() {
  const modules = await (await fetch(`${GATEWAY}/trilogue/files.json`)).json()
  await (await caches.open("messenger")).addAll([PAGE, ...modules.map(name => `${GATEWAY}/${name}`)])
}

async function load(url) {
  const cache = await caches.open("messenger"), kept = await cache.match(url, { ignoreVary: true })
  try {
    const response = await fetch(url, { signal: kept && AbortSignal.timeout(NETWORK_MAX_MS) })
    if (!response.ok) return kept ?? response
    await cache.put(url, response)  // The timeout also applies to the body.
    return await cache.match(url, { ignoreVary: true })
  } catch {
    return kept ?? Response.error()
  }
}

addEventListener("install", event => event.waitUntil(keepFiles().then(() => skipWaiting())))
addEventListener("fetch", event => {
  const url = event.request.url.replace(/[?#].*/, "")
  if (url === PAGE || url.startsWith(`${GATEWAY}/trilogue`)) event.respondWith(load(url))
})
