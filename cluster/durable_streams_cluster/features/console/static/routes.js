/**
 * The sections of the console, in the order of the navigation.
 *
 * A view is a module that exports `render({root, path, query, signal})`. It appends its content to `root`, and stops
 * all its work when `signal` aborts. `path` is the decoded part of the address after the section. The shell shows a
 * spinner while `root` is empty, and an error state if `render` rejects. After a transient error, it calls `render`
 * again, so a view must fetch its first data before it changes anything.
 *
 * Views are imported eagerly. A browser never repeats a failed `import()`, so a view that was first opened while the
 * server was down would stay broken until a reload.
 */

import { session } from "./lib/session.js";
import * as clusterView from "./views/cluster/index.js";
import * as streamView from "./views/stream/index.js";
import * as streamsView from "./views/streams/index.js";
import * as subscriptionsView from "./views/subscriptions/index.js";

/** @typedef {{root: HTMLElement, path: string, query: URLSearchParams, signal: AbortSignal}} ViewContext */
/** @typedef {{render: (context: ViewContext) => Promise<void>}} View */

/**
 * @type {{id: string, label: string, keys: string, requirement: string, isAllowed: () => boolean,
 *   view: (path: string) => View}[]}
 */
export const SECTIONS = [
  {
    id: "streams",
    label: "Streams",
    keys: "g s",
    requirement: "a scope on streams, such as list or read",
    isAllowed: () => ["list", "read", "create", "append", "delete"].some((operation) => session.canAny(operation)),
    view: (path) => (path ? streamView : streamsView),
  },
  {
    id: "subscriptions",
    label: "Subscriptions",
    keys: "g u",
    requirement: "the subscribe scope",
    isAllowed: () => session.maySubscribe,
    view: () => subscriptionsView,
  },
  {
    id: "cluster",
    label: "Cluster",
    keys: "g c",
    requirement: "the admin scope",
    isAllowed: () => session.isAdmin,
    view: () => clusterView,
  },
];

/** Return the sections that the caller may use. */
export function allowedSections() {
  return SECTIONS.filter((section) => section.isAllowed());
}
