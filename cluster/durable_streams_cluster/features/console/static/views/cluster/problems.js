/** The banner that names failing nodes and a restricted write mode. */

import { banner } from "../../components/states.js";
import { getJson } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { patch } from "../../lib/patch.js";
import { poll } from "../../lib/poll.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { listProblems, omitExpectedRejections } from "./health.js";

const INTERVAL_MS = 5000;

/** Show the problems of a status in `element`, followed by an optional link. Hide the element if there are none. */
export function showProblems(element, status, link) {
  const problems = listProblems(status);
  element.hidden = problems.length === 0;
  patch(element, !element.hidden && banner("warning", problems.join(" "), " ", link));
}

/** Return a banner that polls the status. It stays hidden unless the session has the `admin` scope. */
export function watchProblems(signal) {
  const element = h("div", { hidden: true });

  async function update(requestSignal) {
    const status = omitExpectedRejections(await getJson("v1/admin/status", { signal: requestSignal }));
    showProblems(element, status, h("a", { href: href("cluster") }, "Show details"));
  }

  // The page itself reports a server that does not respond.
  if (session.isAdmin) poll(update, { intervalMs: INTERVAL_MS, signal, onError: () => (element.hidden = true) });
  return element;
}
