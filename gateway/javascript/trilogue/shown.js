// The rule by which shown messages count as read.

/** @type {typeof import("../trilogue.js").positionAfter} */
export function positionAfter({ position, firstSeq }, shown) {
  const seqs = new Set(shown)
  let next = Math.max(position + 1, firstSeq)
  if (!seqs.has(next)) return position
  while (seqs.has(next)) next++
  return next - 1
}
