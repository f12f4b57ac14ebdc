// Adds the token in the variable TOKEN to every request, because the conformance suite has no option for that.
const { fetch } = globalThis
globalThis.fetch = (url, options = {}) => {
  const headers = new Headers(options.headers)
  headers.set("authorization", `Bearer ${process.env.TOKEN}`)
  return fetch(url, { ...options, headers })
}
