// A page for the Yjs guide's component, which the test saves as note.jsx.
import { createElement, Fragment, StrictMode } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";
import { Note } from "./note.jsx";

const root = createRoot(document.body.appendChild(document.createElement("main")));

globalThis.plainFetch = globalThis.fetch;
globalThis.errors = [];
addEventListener("error", (event) => globalThis.errors.push(event.message));
addEventListener("unhandledrejection", (event) => globalThis.errors.push(String(event.reason)));

/** Show the document with this name, or nothing if the name is null. */
globalThis.show = (name) => {
  const mode = location.search === "?strict" ? StrictMode : Fragment;
  flushSync(() => root.render(createElement(mode, null, name && createElement(Note, { name }))));
};
