// Views describe their elements with `h`, and `render` changes only what differs from the previous description. That preserves
// focus, selection, scroll positions and typed text. A string only ever becomes a text node, so users' text cannot be markup.

const SVG = "http://www.w3.org/2000/svg"
const INVISIBLE = /(?![\n\t\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu  // Emoji and some scripts need the two joiners.

export const $ = id => document.getElementById(id)
export const codeOf = character => `⟨U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}⟩`

/** Replaces control and bidirectional characters by their code points, so that they cannot hide or reorder other text. */
export const visible = text => text.replace(INVISIBLE, codeOf)

class Description {
  constructor(tag, attributes, children) {
    Object.assign(this, { tag, attributes, children })
  }
}

/** Describes an element: h("a.button", { href }, "text"). The attributes are optional; `key` identifies an item of a list. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".")
  const attributes = children[0]?.constructor === Object ? children.shift() : {}
  const names = [...classes, attributes.class].filter(Boolean).join(" ")
  return new Description(tag, { ...attributes, class: names || null }, children)
}

/** Yields [key, child]. An absent child keeps its position, so that its siblings keep their keys when it appears. */
function* keyed(children, path = "") {
  for (const [position, child] of children.entries()) {
    if (Array.isArray(child)) yield* keyed(child, `${path}${position}.`)
    else if (child instanceof Description) yield [`${child.tag} ${child.attributes.key ?? path + position}`, child]
    else if (child || child === 0) yield [path + position, visible(String(child))]
  }
}

function create(parent, child) {
  if (typeof child === "string") return document.createTextNode("")
  return document.createElementNS(child.tag === "svg" ? SVG : parent.namespaceURI, child.tag)
}

function update(node, child) {
  if (typeof child === "string") {
    if (node.data !== child) node.data = child
    return
  }
  if (node.description === child) return
  const before = node.description?.attributes ?? {}
  node.description = child
  for (const name of Object.keys({ ...before, ...child.attributes })) {
    const value = child.attributes[name] ?? false
    if (name === "key" || value === (before[name] ?? false)) continue
    if (name.startsWith("on")) node[name] = value || null
    else if (value !== false) node.setAttribute(name, value === true ? "" : value)
    else if (name !== "open") node.removeAttribute(name)  // Only the user closes details.
  }
  render(node, child.children)
}

export function render(parent, ...children) {
  const wanted = new Map(keyed(children)), kept = new Map()
  for (const node of [...parent.childNodes]) {
    if (wanted.has(node.key)) kept.set(node.key, node)
    else node.remove()
  }
  let next = parent.firstChild
  for (const [key, child] of wanted) {
    const node = kept.get(key) ?? Object.assign(create(parent, child), { key })
    update(node, child)
    if (node === next) next = node.nextSibling
    else if (node.isConnected && parent.moveBefore) parent.moveBefore(node, next)  // This keeps the focus.
    else parent.insertBefore(node, next)
  }
}

/** Asks for the page to be drawn again, after something that it shows has changed. */
export const redraw = () => dispatchEvent(new Event("redraw"))
