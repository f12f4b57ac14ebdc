// A line plot of the last five minutes. Positions are percentages, so the plot fills any width without scaling its text.

import { h } from "./dom.js"

const SPAN_MINUTES = 5
const SPAN_MS = SPAN_MINUTES * 60_000
const GAP_MS = 15_000

/** Returns the lowest round number that is at least `value`, and whose half is round too. */
function ceiling(value) {
  const power = 10 ** Math.floor(Math.log10(value))
  return power * [1, 2, 4, 6, 8, 10].find(factor => factor * power >= value)
}

/** The line is broken where samples are missing. A lone sample is a dot. */
function pathOf(samples, field, nowMs, top) {
  return samples.map((sample, k) => {
    if (sample[field] === null) return ""
    const point = `${(100 - 100 * (nowMs - sample.at_ms) / SPAN_MS).toFixed(2)} ${(100 - 100 * sample[field] / top).toFixed(2)}`
    const continues = k > 0 && samples[k - 1][field] !== null && sample.at_ms - samples[k - 1].at_ms <= GAP_MS
    return continues ? `L${point}` : `M${point}h0`
  }).join("")
}

/** `lines` maps each label to a field of the samples. `format` gives a value with its unit. The axis reaches `least`. */
export function plot({ title, lines, format, least }, activity, nowMs) {
  const samples = activity.filter(sample => nowMs - sample.at_ms <= SPAN_MS), fields = Object.values(lines)
  const top = ceiling(Math.max(least, ...samples.flatMap(sample => fields.map(field => sample[field] ?? 0))))
  const newest = field => (samples.at(-1)?.[field] ?? null) === null ? "–" : format(samples.at(-1)[field])
  const legend = Object.entries(lines).map(([label, field], k) =>
    h(`span.legend.line-${k}`, `${label} `, h("b", newest(field))))
  return h("section.card", { "aria-label": title },
    h("header", h("h2", title), h("span", legend)),
    h("div.plot", h("svg", { role: "img", "aria-label": `${title} in the last ${SPAN_MINUTES} minutes, up to ${format(top)}` },
      [0, 50, 100].map(y => [
        h("line", { x1: 0, x2: "100%", y1: `${y}%`, y2: `${y}%` }),
        h("text", { x: -8, y: `${y}%`, dy: 4, "text-anchor": "end" }, y === 100 ? "0" : format(top * (1 - y / 100))),
      ]),
      Array.from({ length: SPAN_MINUTES + 1 }, (_, ago) =>
        h("text", { x: `${100 - 100 * ago / SPAN_MINUTES}%`, y: "100%", dy: 18, "text-anchor": "middle" },
          ago ? `−${ago} min` : "now")),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
        fields.map((field, k) => h(`path.line-${k}`, { d: pathOf(samples, field, nowMs, top) }))))))
}
