/** The stream list: a prefix search, one page of streams, and paging controls. */

import { button } from "../../components/button.js";
import { card, pageHeader } from "../../components/page.js";
import { searchField } from "../../components/search.js";
import { StaleNotice } from "../../components/stale.js";
import { errorState, loadingState } from "../../components/states.js";
import { tabs } from "../../components/tabs.js";
import { h, loadStyles, replace } from "../../lib/dom.js";
import { poll } from "../../lib/poll.js";
import { href, navigate, updateQuery } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { addShortcut } from "../../lib/shortcuts.js";
import { watchProblems } from "../cluster/problems.js";
import { watchListing } from "./changes.js";
import { openCreateDialog } from "./create.js";
import { tryFindListedStream } from "./operations.js";
import { pager } from "./pager.js";
import { fetchPage } from "./pages.js";
import { isReadablePath, noStreamsState, restrictedState } from "./placeholders.js";
import { streamTable } from "./table.js";
import { isDeletable, openDeleteDialog, openUsageDialog } from "./usage.js";

await loadStyles(new URL("./streams.css", import.meta.url));

/** The server announces new and deleted streams, but not changes to their sizes and states. */
const REFRESH_INTERVAL_MS = 3000;
const TYPING_DELAY_MS = 150;

/** Render the list at the position in the query parameters `prefix`, `after` and `view`. */
export async function render({ root, query, signal }) {
  const position = {
    prefix: query.get("prefix") ?? (session.listPrefixes.length === 1 ? session.listPrefixes[0] : ""),
    after: query.get("after") ?? "",
    isGrouped: query.get("view") === "folders",
  };
  const results = resultsPanel({ onPage: (after) => move({ after }), signal });

  function move(changes) {
    const { prefix, after, isGrouped } = Object.assign(position, { after: "" }, changes);
    updateQuery({ prefix: prefix || null, after: after || null, view: isGrouped ? "folders" : null });
    usage.disabled = !isMeasurable(prefix);
    deletion.hidden = !isDeletable(prefix);
    results.show({ ...position });
    root.scrollTop = 0;
  }

  const isMeasurable = (prefix) => (prefix === "" || prefix.endsWith("/")) && session.canList(prefix);
  const usage = button({ label: "Usage", onclick: () => openUsageDialog(position.prefix) });
  usage.title = "Measure the streams under a prefix that ends with /";
  usage.disabled = !isMeasurable(position.prefix);
  const deletion = button({ label: "Delete prefix…", onclick: () => openDeleteDialog(position.prefix) });
  deletion.hidden = !isDeletable(position.prefix);
  const create = () => openCreateDialog(position.prefix);
  const mayCreate = session.canAny("create");
  if (mayCreate) addShortcut({ keys: "n", description: "New stream", run: create, signal });
  const grouping = tabs({
    label: "Grouping",
    items: [
      { id: "flat", label: "Flat" },
      { id: "folders", label: "Folders" },
    ],
    selected: position.isGrouped ? "folders" : "flat",
    onSelect: (id) => move({ isGrouped: id === "folders" }),
  });
  const search = searchForm(position.prefix, (prefix) => move({ prefix }), signal);
  root.append(
    pageHeader({
      title: "Streams",
      actions: mayCreate ? [button({ label: "New stream", icon: "plus", variant: "primary", onclick: create })] : [],
    }),
    watchProblems(signal),
    h("div", { class: "toolbar" }, search, grouping, usage, deletion),
    results.element,
  );
  results.show({ ...position });
}

/** Return the prefix input. Enter opens the stream whose path was typed. */
function searchForm(prefix, onPrefix, signal) {
  let timer;
  signal.addEventListener("abort", () => clearTimeout(timer));
  const input = h("input", {
    type: "search",
    value: prefix,
    placeholder: "Filter by path prefix",
    "aria-label": "Path prefix",
    autocomplete: "off",
    spellcheck: "false",
    oninput() {
      clearTimeout(timer);
      timer = setTimeout(() => onPrefix(input.value), TYPING_DELAY_MS);
    },
  });
  addShortcut({ keys: "/", description: "Filter by prefix", run: () => input.focus(), signal });

  async function onsubmit(event) {
    event.preventDefault();
    const path = input.value;
    if (!isReadablePath(path)) return;
    // The list reports a failed request itself.
    const mayExist = !session.canList(path) || (await tryFindListedStream(path, signal).catch(() => null)) !== null;
    if (mayExist) navigate(href("streams", path));
  }

  return h("form", { class: "streams-search", role: "search", onsubmit }, searchField(input));
}

/** Return the panel that shows the page at a position and keeps it current. */
function resultsPanel({ onPage, signal: viewSignal }) {
  const table = streamTable();
  const tableCard = card({ isFlush: true }, table.element);
  const paging = pager({ onSelect: onPage, signal: viewSignal });
  const content = h("div", loadingState("Loading streams"));
  const notice = new StaleNotice(content);
  let controller;

  function setContent(node) {
    if (content.firstChild !== node) replace(content, node);
    content.ariaBusy = "false";
  }

  function show(position) {
    controller?.abort();
    controller = new AbortController();
    const signal = AbortSignal.any([viewSignal, controller.signal]);
    notice.hide();
    if (!session.canList(position.prefix)) {
      setContent(card({}, restrictedState(position.prefix)));
      paging.update(position, undefined, "");
      return;
    }
    content.ariaBusy = "true";
    let hasLoaded = false;
    let emptyCard;

    async function refresh(requestSignal) {
      const { entries, next } = await fetchPage(position, requestSignal);
      if (signal.aborted) return;
      hasLoaded = true;
      notice.hide();
      table.setRows(entries);
      if (entries.length > 0) {
        setContent(tableCard);
      } else {
        emptyCard ??= card({}, noStreamsState(position));
        setContent(emptyCard);
      }
      paging.update(position, next, summarize(entries));
    }

    function onError(error) {
      if (hasLoaded) {
        notice.show(error);
        return;
      }
      setContent(card({}, errorState(error, { onRetry: () => show(position) })));
      paging.update(position, undefined, "");
    }

    poll(refresh, { intervalMs: REFRESH_INTERVAL_MS, signal, changes: watchListing(position.prefix, signal), onError });
  }

  return { element: h("div", { class: "stack streams-results" }, notice.element, content, paging.element), show };
}

function summarize(entries) {
  const folders = entries.filter((entry) => entry.isFolder).length;
  const counts = Object.entries({ folder: folders, stream: entries.length - folders });
  return counts
    .filter(([, count]) => count > 0)
    .map(([noun, count]) => `${count} ${noun}${count === 1 ? "" : "s"}`)
    .join(", ");
}
