/** The main area, which renders the view for the current address. */

import { closeDialogs } from "../components/dialog.js";
import { pageHeader } from "../components/page.js";
import { errorState, loadingState } from "../components/states.js";
import { ApiError, backOff } from "../lib/api.js";
import { h, replace } from "../lib/dom.js";
import { patch } from "../lib/patch.js";
import { currentRoute, href, onNavigate, refresh } from "../lib/router.js";
import { allowedSections, SECTIONS } from "../routes.js";

/** Create the main area. It follows the address until `signal` aborts. */
export function createOutlet(signal) {
  const outlet = h("main", { class: "outlet", tabindex: -1, autofocus: true });
  let view = new AbortController();

  function show() {
    view.abort();
    view = new AbortController();
    closeDialogs();
    const [home] = allowedSections();
    if (home && !currentRoute().section) history.replaceState(null, "", href(home.id));
    const root = h("div", { class: "view" });
    replace(outlet, root, loadingState()); // The style sheet hides the spinner once the root has content.
    outlet.scrollTop = 0;
    outlet.focus();
    // The first view must find its root attached to the document.
    const viewSignal = view.signal;
    queueMicrotask(() => render(root, currentRoute(), viewSignal));
  }

  onNavigate(show, signal);
  signal.addEventListener("abort", () => view.abort());
  show();
  return outlet;
}

/** Render a view, and repeat that until an outage has ended. */
async function render(root, route, signal) {
  const section = SECTIONS.find((candidate) => candidate.id === route.section);
  for (let failures = 0; !signal.aborted; failures++) {
    const errorNodes = [...root.children];
    try {
      await renderSection(section, route, root, signal);
      for (const node of errorNodes) node.remove();
      return;
    } catch (error) {
      if (signal.aborted) return;
      if (!(error instanceof ApiError)) reportError(error);
      patch(root, pageHeader({ title: section?.label ?? "Console" }), errorState(error, { onRetry: refresh }));
      if (!error.isTransient) return;
      await backOff(error, failures, signal);
    }
  }
}

async function renderSection(section, { section: id, path, query }, root, signal) {
  if (id && !section) throw new ApiError({ status: 404, message: "The console has no page at this address." });
  if (!section?.isAllowed()) {
    const message = `This page needs a token with ${section?.requirement ?? "at least one scope"}.`;
    throw new ApiError({ status: 403, message });
  }
  await section.view(path).render({ root, path, query, signal });
}
