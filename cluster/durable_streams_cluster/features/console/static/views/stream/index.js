/** The stream page: a header with actions, the message viewer and the details panel. */

import { button } from "../../components/button.js";
import { isDialogOpen } from "../../components/dialog.js";
import { badge, card, pageHeader } from "../../components/page.js";
import { pathLabel } from "../../components/path.js";
import { StaleNotice } from "../../components/stale.js";
import { emptyState } from "../../components/states.js";
import { h, loadStyles } from "../../lib/dom.js";
import { patch } from "../../lib/patch.js";
import { poll } from "../../lib/poll.js";
import { href, refresh, updateQuery } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { addShortcut } from "../../lib/shortcuts.js";
import { openCreateDialog } from "../streams/create.js";
import { folderBreadcrumbs, stateBadges } from "../streams/labels.js";
import { describeStream } from "../streams/operations.js";
import { Viewer } from "../viewer/viewer.js";
import { ACTIONS } from "./actions.js";
import { detailsPanel, region } from "./details.js";
import { fetchAncestors } from "./lineage.js";

await loadStyles(new URL("./stream.css", import.meta.url));

const REFRESH_INTERVAL_MS = 2000;

/** Render the page of the stream at `path`. */
export async function render({ root, path, signal }) {
  /** The latest description, or null once the stream is deleted. */
  let stream = await describeStream(path, signal);
  const breadcrumbs = folderBreadcrumbs(path);
  if (stream === null) {
    root.append(pageHeader({ title: pathLabel(path), breadcrumbs }), card({}, notFoundState(path)));
    refreshOnceCreated(path, signal);
    return;
  }
  const { contentType } = stream;
  const details = detailsPanel(await fetchAncestors(stream, signal));
  const badges = h("span", { class: "stream-region" });
  const notice = new StaleNotice(badges);
  let hasDraft = false;
  const header = region(() =>
    pageHeader({
      title: pathLabel(path),
      breadcrumbs,
      badges,
      actions: ACTIONS.filter(isAvailable).map((action) =>
        button({ label: action.label, icon: action.icon, variant: action.variant, onclick: () => run(action) }),
      ),
    }),
  );

  function isAvailable(action) {
    return stream !== null && action.isAllowed(stream);
  }

  async function run(action) {
    if (!isAvailable(action)) return;
    hasDraft = action.hasDraft ?? false;
    await action.run(stream);
    hasDraft = false;
    await reload().catch(onError);
  }

  function update() {
    patch(badges, ...(stream ? stateBadges(stream) : [badge("Deleted", "danger")]));
    header.update(stream?.closed ?? null);
    if (stream) details.update(stream);
  }

  async function reload(requestSignal = signal) {
    const latest = await describeStream(path, requestSignal);
    // A new stream at the same path has its own messages, content type and lineage.
    if (latest && (stream === null || isRecreated(stream, latest))) {
      if (hasDraft) return notice.show(new Error("The stream was recreated. The open dialog applies to the new one."));
      if (latest.contentType !== contentType) updateQuery({ view: null });
      return refresh();
    }
    stream = latest;
    notice.hide();
    update();
  }

  function onError(error) {
    if (signal.aborted) return;
    notice.show(error);
    if (error.isTransient) viewer?.reconnect();
  }

  for (const action of ACTIONS.filter(isAvailable)) {
    if (action.keys) addShortcut({ keys: action.keys, description: action.label, run: () => run(action), signal });
  }
  const viewer = session.can("read", path)
    ? new Viewer({ path, contentType, onDeleted: () => reload().catch(onError), signal })
    : null;
  const messages =
    viewer?.element ??
    card(
      {},
      emptyState({ icon: "lock", title: "Messages are hidden", message: `Your token lacks the scope read:${path}.` }),
    );
  update();
  root.append(header.element, notice.element, h("div", { class: "stream-body" }, messages, details.element));
  poll(reload, { intervalMs: REFRESH_INTERVAL_MS, signal, onError });
}

/** Compare each identifying field that both descriptions have. That depends on the token's scopes. */
function isRecreated(before, after) {
  return ["id", "createdAt"].some((name) => before[name] && after[name] && before[name] !== after[name]);
}

function refreshOnceCreated(path, signal) {
  async function check(requestSignal) {
    // A refresh would close the dialog that creates the stream.
    if ((await describeStream(path, requestSignal)) && !isDialogOpen()) refresh();
  }
  // The next check repeats a failed one.
  poll(check, { intervalMs: REFRESH_INTERVAL_MS, signal, onError: () => {} });
}

function notFoundState(path) {
  return emptyState(
    { icon: "search", title: "Stream not found", message: "It was deleted, it has expired, or it never existed." },
    h(
      "div",
      { class: "row" },
      h("a", { class: "button", href: href("streams") }, "Back to streams"),
      session.can("create", path) &&
        button({ label: "Create this stream", variant: "primary", onclick: () => openCreateDialog(path) }),
    ),
  );
}
