// Which session a tab shows, and its entries in the browser's history.
//
// A page cannot delete what the history has recorded. So no name stays in the address: an entry has only a random key, and the
// member's storage tells what that means until she signs out.

import { isSignedIn, me, placesKey } from "./account.js"
import { fragment } from "./dom.js"

/** @typedef {{ key: string, name: string, joins: boolean, draft?: string }} Place `joins` is true from the request until she is a member. */

const KEPT_MAX_PLACES = 200
const DRAFT_MAX_CHARACTERS = 10_000

/** @returns {Place[]} */
const saved = () => JSON.parse(localStorage.getItem(placesKey(me)) ?? "[]")

/** @param {string} name @param {Place} [place] Without it, the session's entries lead to the list. */
function save(name, place) {
  const others = saved().filter(one => one.name !== name).slice(-KEPT_MAX_PLACES)
  if (isSignedIn()) localStorage.setItem(placesKey(me), JSON.stringify(place ? [...others, place] : others))
}

const placeOf = (/** @type {string} */ name) => saved().find(one => one.name === name)

/** Returns the session of the current entry, or null for the list. */
export const currentName = () => saved().find(one => one.key === history.state?.key)?.name ?? null

/**
 * Makes a session, or the list, the current entry.
 * @param {string | null} name @param {{ joins?: boolean }} [options]
 */
export function goTo(name, { joins = false } = {}) {
  const isReplacing = location.href.includes("#") || name === currentName()
  const old = name ? placeOf(name) : undefined
  const key = old?.key ?? crypto.getRandomValues(new Uint32Array(2)).join("-")
  if (name) save(name, { ...old, key, name, joins: joins || Boolean(old?.joins) })
  history[isReplacing ? "replaceState" : "pushState"](name ? { key } : null, "", location.pathname + location.search)
}

/** Returns the session that a link has put into the address, "" for the list, or null if there is no link. */
export const linkedName = () => location.href.includes("#") ? fragment().get("session") ?? "" : null

/** Whether the member has asked to join the session. Going back to it, or reloading, is no such request. */
export const wantsToJoin = (/** @type {string} */ name) => Boolean(placeOf(name)?.joins)

/** @param {string} name */
export function noteJoined(name) {
  const place = placeOf(name)
  if (place?.joins) save(name, { ...place, joins: false })
}

export const savedDraft = (/** @type {string} */ name) => placeOf(name)?.draft ?? ""

/** Keeps a draft through a reload, unless it is too long for the storage. @param {string} name @param {string} text */
export function saveDraft(name, text) {
  const place = placeOf(name)
  if (place) save(name, { ...place, draft: text.length > DRAFT_MAX_CHARACTERS ? "" : text })
}

export const forgetPlace = (/** @type {string} */ name) => save(name)
