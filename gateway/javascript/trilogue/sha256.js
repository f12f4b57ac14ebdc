// SHA-256. `crypto.subtle` is missing on plain HTTP and in React Native, and would end an IndexedDB transaction.

/** @type {number[]} */
const PRIMES = []
for (let number = 2; PRIMES.length < 64; number++) if (PRIMES.every(prime => number % prime)) PRIMES.push(number)

/** @param {number} root */
const fractionOf = root => root % 1 * 2 ** 32
const INITIAL = Int32Array.from(PRIMES.slice(0, 8), prime => fractionOf(Math.sqrt(prime)))
const ROUNDS = Int32Array.from(PRIMES, prime => fractionOf(Math.cbrt(prime)))
const words = new Int32Array(64)

/** @param {number} word @param {number} bits */
const rotated = (word, bits) => word >>> bits | word << 32 - bits

/**
 * Returns the first 32 bits of the hash of a text's UTF-8.
 * @param {string} text
 */
export function hashOf(text) {
  const bytes = new TextEncoder().encode(text)
  const size = Math.ceil((bytes.length + 9) / 64) * 64
  const state = INITIAL.slice()
  for (let block = 0; block < size; block += 64) {
    for (let k = 0; k < 64; k++) {
      const at = block + k
      words[k >> 2] = words[k >> 2] << 8 | (at < bytes.length ? bytes[at] : at === bytes.length ? 0x80 : 0)
    }
    if (block + 64 === size) words[15] = 8 * bytes.length
    compress(state)
  }
  return state[0] >>> 0
}

/**
 * Adds the block in the first 16 `words` to the state.
 * @param {Int32Array} state
 */
function compress(state) {
  for (let k = 16; k < 64; k++) {
    const early = rotated(words[k - 15], 7) ^ rotated(words[k - 15], 18) ^ words[k - 15] >>> 3
    const late = rotated(words[k - 2], 17) ^ rotated(words[k - 2], 19) ^ words[k - 2] >>> 10
    words[k] = words[k - 16] + early + words[k - 7] + late
  }
  let [a, b, c, d, e, f, g, h] = state
  for (let k = 0; k < 64; k++) {
    const first = h + (rotated(e, 6) ^ rotated(e, 11) ^ rotated(e, 25)) + (e & f ^ ~e & g) + ROUNDS[k] + words[k]
    const second = (rotated(a, 2) ^ rotated(a, 13) ^ rotated(a, 22)) + (a & b ^ a & c ^ b & c)
    h = g
    g = f
    f = e
    e = d + first | 0
    d = c
    c = b
    b = a
    a = first + second | 0
  }
  const results = [a, b, c, d, e, f, g, h]
  for (let k = 0; k < 8; k++) state[k] += results[k]
}
