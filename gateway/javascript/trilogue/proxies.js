// Guards against what ordinary proxies do: they rewrite paths, and never pass some requests on. Such a request must fail
// alone, because its retries would block its queue for good.

import { BrokenError, TrilogueError } from "./errors.js"
import { ForeignError } from "./responses.js"

const PROBED_MIN_BYTES = 64 * 1024  // A smaller body is more likely lost than refused.
const SIZE_PROBES = 2
const REWRITTEN_PARTS = [
  /(\/|%2F)\.{0,2}(\/|%2F|$)/i,  // an empty segment, "." or ".."
  /%([01].|23|25|3B|3F|5C)/i,  // what means something else once it is decoded
  /\/signals\/.*%2F/i,
]

/**
 * Returns the header by which the gateway detects a rewritten path. Other paths go without it, because a server in front
 * may allow only certain headers from other origins.
 * @param {string} path @returns {Record<string, string>}
 */
export const pathHeaders = path => REWRITTEN_PARTS.some(part => part.test(path)) ? { "trilogue-path": path } : {}

/**
 * @typedef {object} Probes
 * @property {() => Promise<boolean>} small Resolves to whether the gateway answers a request without a body.
 * @property {(bytes: number) => Promise<unknown>} padded Sends a body of this size that has no effect.
 */

/**
 * Returns the refusal that a request's failure stands for, or else the failure itself.
 * @param {unknown} error @param {string} path @param {number} bytes The size of the body. @param {Probes} probes
 */
export async function withProxyRefusal(error, path, bytes, probes) {
  const status = error instanceof ForeignError ? error.foreignStatus : 0
  if ((bytes && status === 413) || (error instanceof BrokenError && await isSizeRefused(bytes, probes))) {
    return new TrilogueError({ type: "too-large", status: 413, message: `A proxy does not accept a body of ${bytes} bytes.` })
  }
  // A proxy resolves ".." even when it only chooses the back end, so such a name can lead past the gateway.
  if ([400, 404, 405].includes(status) && /(\/|%2F)\.\.(\/|%2F|$)/i.test(path)) {
    const message = `A proxy has answered ${status} to a name with "..", which it takes for a parent folder.`
    return new TrilogueError({ type: "invalid-request", status: 400, message })
  }
  return error
}

/**
 * A proxy's 413 looks like a broken connection if the proxy closes it during the upload, or if the page has another origin.
 * Then every body of this size fails, while the gateway answers before and after each.
 * @param {number} bytes @param {Probes} probes
 */
async function isSizeRefused(bytes, { small, padded }) {
  if (bytes < PROBED_MIN_BYTES || !await small()) return false
  for (let count = 0; count < SIZE_PROBES; count++) {
    const isRefused = await padded(bytes).then(() => false, error => error instanceof BrokenError || error.foreignStatus === 413)
    if (!isRefused || !await small()) return false
  }
  return true
}
