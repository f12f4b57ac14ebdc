// Small tools for the page's elements. Text from other members is only ever inserted as text nodes.

/**
 * @typedef {{ "sign-in": HTMLDialogElement, edit: HTMLDialogElement, question: HTMLDialogElement, join: HTMLFormElement,
 *   "join-name": HTMLInputElement, "sign-in-text": HTMLInputElement, text: HTMLTextAreaElement,
 *   "edit-text": HTMLTextAreaElement }} Controls
 * @typedef {Node | string | false | 0 | null | undefined} Child
 */

const HUES = [25, 65, 140, 190, 240, 280, 320, 355]

/**
 * @template {string} Id
 * @param {Id} id
 * @returns {Id extends keyof Controls ? Controls[Id] : HTMLElement}
 */
export const $ = id => /** @type {any} */ (document.getElementById(id))
export const fragment = () => new URLSearchParams(location.hash.slice(1))
export const linkTo = (/** @type {string} */ name) => `#${new URLSearchParams({ session: name })}`

/**
 * Sets the text only if it changed, because screen readers announce every assignment.
 * @param {string} id
 * @param {string} text
 */
export function say(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text
}

/**
 * @param {string} id
 * @param {() => unknown} work
 */
export function onSubmit(id, work) {
  $(id).onsubmit = event => {
    event.preventDefault()
    work()
  }
}

/**
 * Asks before a step that cannot be undone, and resolves to whether the member has chosen `action`.
 * @param {string} title @param {string} text @param {string} action
 * @returns {Promise<boolean>}
 */
export function confirmed(title, text, action) {
  say("question-title", title)
  say("question-text", text)
  say("question-yes", action)
  $("question-yes").onclick = () => $("question").close("yes")
  $("question-no").onclick = () => $("question").close()
  $("question").returnValue = ""
  $("question").showModal()
  return new Promise(resolve => $("question").onclose = () => resolve($("question").returnValue === "yes"))
}

/**
 * @param {string} tag
 * @param {string} className
 * @param {Child[]} children
 * @param {object} [properties]
 */
export function element(tag, className, children, properties) {
  const made = document.createElement(tag)
  Object.assign(made, className ? { className } : {}, properties)
  for (const child of children) if (child) made.append(child)
  return made
}

/**
 * @param {string} name
 * @param {HTMLElement} made
 */
export function tinted(name, made) {
  const hash = [...name].reduce((sum, letter) => (sum * 31 + (letter.codePointAt(0) ?? 0)) % 1009, 0)
  made.style.setProperty("--hue", String(HUES[hash % HUES.length]))
  return made
}

/** @param {string} name */
export function avatar(name) {
  const initial = name.split("/").at(-1)?.match(/[\p{L}\p{N}\p{Extended_Pictographic}]/u)?.[0] ?? "#"
  return tinted(name, element("span", "avatar", [initial.toUpperCase()], { ariaHidden: "true" }))
}

/**
 * Returns a function that makes `list` show its rows. Unchanged rows are not touched, which preserves focus and selection.
 * @template {{ key: string | number }} Row
 * @param {HTMLElement} list
 * @param {(item: HTMLElement, row: Row) => void} draw
 * @returns {(rows: Row[]) => void}
 */
export function keyedList(list, draw) {
  /** @type {Map<string | number, { item: HTMLElement, drawn: string }>} */
  const shown = new Map()
  return rows => {
    const keys = new Set(rows.map(row => row.key))
    for (const [key, { item }] of shown) {
      if (keys.has(key)) continue
      item.remove()
      shown.delete(key)
    }
    let next = list.firstChild
    for (const row of rows) {
      const old = shown.get(row.key)
      const item = old?.item ?? document.createElement("li")
      const drawn = JSON.stringify(row)
      if (item === next && drawn === old?.drawn) {
        next = item.nextSibling
        continue
      }
      const hadFocus = item.contains(document.activeElement)
      if (item === next) next = item.nextSibling
      else list.insertBefore(item, next)
      if (drawn !== old?.drawn) draw(item, row)
      shown.set(row.key, { item, drawn })
      if (hadFocus) (item.querySelector("a") ?? item).focus({ preventScroll: true })
    }
  }
}
