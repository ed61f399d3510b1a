// Yjs documents that stay synchronized through outages, token expiry and failover.

export { DocumentError } from "./yjs/errors.js";
export { connectYjs } from "./yjs/session.js";

/** @typedef {import("./yjs/session.js").YjsOptions} YjsOptions */
/** @typedef {import("./yjs/session.js").YjsSession} YjsSession */
/** @typedef {import("./yjs/session.js").YjsState} YjsState */
