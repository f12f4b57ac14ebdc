// trilogue's client for browsers and Node. trilogue.d.ts describes it.

export { connect } from "./trilogue/client.js"
export { TrilogueError } from "./trilogue/errors.js"
export { positionAfter } from "./trilogue/shown.js"
