/** The states that the stream list shows instead of a table. */

import { button } from "../../components/button.js";
import { emptyState } from "../../components/states.js";
import { h } from "../../lib/dom.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { openCreateDialog } from "./create.js";
import { snippetPanel } from "./snippets.js";

const MAX_LINKS = 50;

/** Return the state of a page without entries. If the session sees no stream at all, show how to create one. */
export function noStreamsState({ prefix, after }) {
  if (after) return emptyState({ icon: "search", title: "No more streams", message: "Go back to the first page." });
  if (!session.listPrefixes.includes(prefix)) {
    return emptyState({ icon: "search", title: "No matching streams", message: `No path starts with "${prefix}".` });
  }
  const path = `${prefix}hello`;
  if (!session.can("create", path)) {
    return emptyState({ icon: "streams", title: "No streams yet", message: "New streams appear here." });
  }
  const firstSteps = /** @type {const} */ (["create", "append", "read"]);
  const operations = firstSteps.filter((operation) => session.can(operation, path));
  return emptyState(
    {
      icon: "streams",
      title: "Create your first stream",
      message: "A stream is an append-only log with a URL. Create one with the button or with the code below.",
    },
    button({ label: "Create a stream", icon: "plus", variant: "primary", onclick: () => openCreateDialog(path) }),
    snippetPanel({ path, contentType: "application/json" }, operations).element,
  );
}

/** Return the state of a prefix that the session may not list, with links to what it may see. */
export function restrictedState(prefix) {
  const paths = new Set(session.readablePaths);
  if (isReadablePath(prefix)) paths.add(prefix);
  const links = [
    ...session.listPrefixes.map((allowed) => [allowed, href("streams", "", { prefix: allowed })]),
    ...[...paths].map((path) => [path, href("streams", path)]),
  ].slice(0, MAX_LINKS);
  const message = [
    prefix ? `Your token cannot list "${prefix}".` : "Your token cannot list all streams.",
    session.canAny("read") && "To open a stream, type its full path above and press Enter.",
    links.length > 0 && "You have access to:",
  ];
  return emptyState(
    { icon: "lock", title: "Limited access", message: message.filter(Boolean).join(" ") },
    links.length > 0 &&
      h(
        "ul",
        { class: "streams-links mono" },
        links.map(([label, target]) => h("li", h("a", { href: target }, label))),
      ),
  );
}

/** Return whether the text is the path of a stream, not of a folder, and the session may read it. */
export function isReadablePath(text) {
  return text !== "" && !text.endsWith("/") && session.can("read", text);
}
