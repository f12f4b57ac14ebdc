// Numbers, sizes and times as text.

const whole = new Intl.NumberFormat("en")
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 })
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

export function duration(seconds) {
  const [unitS, unit] = [[86_400, "days"], [3600, "h"], [60, "min"]].find(([unitS]) => seconds >= 2 * unitS) ?? [1, "s"]
  return `${count(Math.round(seconds / unitS))} ${unit}`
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
