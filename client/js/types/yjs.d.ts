export { DocumentError } from "./yjs/errors.js";
export { connectYjs } from "./yjs/session.js";
export type YjsOptions = import("./yjs/session.js").YjsOptions;
export type YjsSession = import("./yjs/session.js").YjsSession;
export type YjsState = import("./yjs/session.js").YjsState;
/** @typedef {import("./yjs/session.js").YjsOptions} YjsOptions */
/** @typedef {import("./yjs/session.js").YjsSession} YjsSession */
/** @typedef {import("./yjs/session.js").YjsState} YjsState */
