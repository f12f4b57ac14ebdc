// Chooses the view from the address, and draws its frame: the navigation, the sign-in form, and the note on stale data.
//
// A view is {title, feeds, draw}. It stays while only the page of its list changes, so that its forms keep their text.

import { notify } from "./actions.js"
import { actorView } from "./actor.js"
import { callsView } from "./calls.js"
import { $, h, render, visible } from "./dom.js"
import { failureView, failuresView } from "./failures.js"
import { moment, sentence } from "./format.js"
import { Feed, SEE_STATUS, get, hasToken, signIn, signOut } from "./network.js"
import { ignoreRepeatedPresses } from "./once.js"
import { button, empty, linkTo, loaded, named, withCode } from "./parts.js"
import { actorsView, sessionsView } from "./search.js"
import { sessionView } from "./session.js"
import { systemView } from "./system.js"

const VIEWS = new Map(Object.entries({
  system: systemView, actors: actorsView, actor: actorView, calls: callsView, sessions: sessionsView, session: sessionView,
  failures: failuresView, failure: failureView,
}))
const unknownView = () => ({ title: "Not found", feeds: [], draw: () => empty("The console has no such page.") })

const me = new Feed(() => get("api/me"), () => me.data || me.error?.status === 401 ? Infinity : 2000)
let route = null, view = null

const feeds = () => view?.feeds ?? [me]
const refresh = () => feeds().forEach(feed => feed.start())
const closeDialogs = () => document.querySelectorAll("dialog").forEach(one => one.close())  // They belong to the previous page.

function navigate() {
  closeDialogs()
  if (!me.data) return
  const [, path, search] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/)
  const query = Object.fromEntries(new URLSearchParams(search))
  const name = path || (me.data.watch ? "system" : "actors")
  const key = JSON.stringify([name, query.class, query.id, query.name, query.method, query.error_type])
  const isFirst = !view, isPaged = query.before !== route?.query.before || query.after !== route?.query.after
  if (view && key === route.key) {
    route.query = query
    document.querySelector("[role=search] input")?.form.reset()
    if (isPaged) scrollTo(0, 0)
  } else {
    view?.feeds.forEach(feed => feed.stop())
    route = { view: name, key, query }
    view = (VIEWS.get(name) ?? unknownView)(route, me.data)
    scrollTo(0, 0)
    if (!isFirst) $("view").focus({ preventScroll: true })
  }
  refresh()
  draw()
}

/** Forgets everything that was loaded with the previous token. */
function restart() {
  feeds().forEach(feed => feed.stop())
  closeDialogs()
  notify("", false)
  view = me.data = me.error = null
  me.start()
  draw()
}

function leave() {
  signOut()
  restart()
}

function signInForm(refusal) {
  function onsubmit(event) {
    event.preventDefault()
    signIn(event.target.elements.token.value.trim())
    restart()
  }
  return h("form.card.padded.sign-in", { onsubmit },
    h("h1", "Sign in"),
    h("p.faint", "Open the link that the gateway printed when it started, or paste a token, which only this tab keeps."),
    h("label.field", h("b", "Token"),
      h("input", { name: "token", type: "password", required: true, pattern: " *[!-~]+ *", autocomplete: "off" })),
    hasToken() && h("p.error", { role: "alert" }, sentence(refusal.message.replace(/: send `[^`]*`[^;]*;/, ":"))),
    h("div.buttons", h("button.strong", "Sign in")))
}

function bar(isSignedIn) {
  const tab = (name, label) =>
    h("a", { href: linkTo(name), "aria-current": route && name.startsWith(route.view) && "page" }, label)
  return [
    h("a.brand", { href: "#/", "aria-label": "trilogue" },
      h("img", { src: "icon.svg", alt: "", width: 24, height: 24 }), h("span", "trilogue")),
    isSignedIn && h("nav", me.data.watch && tab("system", "System"), tab("actors", "Actors"),
      me.data.watch && [tab("calls", "Calls"), tab("failures", "Failures")], tab("sessions", "Sessions")),
    isSignedIn && h("div.member", h("span.faint", named(me.data.name)), button("Sign out", leave)),
  ]
}

function staleNote(feed) {
  const why = feed.error ? sentence(feed.error.message) : `The system is slow to answer. ${SEE_STATUS}`
  const age = feed.data && ` This page shows the data of ${moment(feed.loadedMs)}.`
  return h("p", h("b", "Not up to date. "), withCode(why), age, " Trying again…")
}

function draw() {
  const refusal = feeds().find(feed => feed.error?.status === 401)?.error
  if (refusal) feeds().forEach(feed => feed.stop())
  else if (me.data && !view) return navigate()
  const stale = !refusal && feeds().find(feed => !feed.isMinor && (feed.isLate || feed.error?.isTransient))
  document.title = `${visible(refusal ? "Sign in" : view?.title ?? "Console")} · trilogue`
  render($("bar"), bar(Boolean(me.data) && !refusal))
  render($("stale"), stale && staleNote(stale))
  if (refusal) {
    render($("view"), signInForm(refusal))
    $("view").querySelector("input").focus()
  } else {
    render($("view"), view ? h("div.view", { key: route.key, class: stale && "stale" }, view.draw()) : loaded(me))
  }
}

/** Signs in with the token in the URL, if there is one. */
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token")
  if (!location.hash.startsWith("#token=") || !token) return false
  history.replaceState(null, "", "#/")
  signIn(token)
  return true
}

addEventListener("hashchange", () => takeToken() ? restart() : navigate())
addEventListener("redraw", draw)
addEventListener("refresh", refresh)
ignoreRepeatedPresses()
takeToken()
restart()
