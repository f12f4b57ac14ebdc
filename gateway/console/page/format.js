// Numbers, sizes and times as text.

const whole = new Intl.NumberFormat("en")
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 })
const UNITS = [[86_400, "day"], [3600, "h"], [60, "min"], [1, "s"]]
const TIME = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" }
const clock = new Intl.DateTimeFormat([], TIME)
const calendar = new Intl.DateTimeFormat([], { year: "numeric", month: "short", day: "numeric", ...TIME })

export const count = number => whole.format(number)
export const figure = number => rounded.format(number)
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`
export const latency = seconds => seconds >= 1 ? `${figure(seconds)} s` : `${figure(seconds * 1000)} ms`
export const sentence = text => text.charAt(0).toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".")

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10))
  return `${figure(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`
}

/** Returns a measured time in its two largest units, such as "2 h 30 min". */
export function duration(seconds) {
  const [[largeS, large], [smallS, small]] = UNITS.slice(UNITS.findIndex(([unitS]) => Math.max(60, seconds) >= unitS))
  const roundedS = Math.round(seconds / smallS) * smallS
  const parts = [[Math.floor(roundedS / largeS), large], [roundedS % largeS / smallS, small]].filter(([number]) => number > 0)
  return parts.map(([number, unit]) => unit === "day" ? counted(number, unit) : `${number} ${unit}`).join(" ") || "0 s"
}

/** Returns the local time, with its date unless that is today. */
export function moment(ms) {
  const date = new Date(Number(ms))
  if (Number.isNaN(date.getTime())) return "never"
  return (date.toDateString() === new Date().toDateString() ? clock : calendar).format(date)
}

export function fromNow(ms) {
  const seconds = (ms - Date.now()) / 1000
  if (Math.abs(seconds) < 1) return "now"
  return seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`
}
