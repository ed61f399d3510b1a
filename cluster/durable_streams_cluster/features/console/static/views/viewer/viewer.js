/**
 * The message viewer of the stream page: a toolbar, the selected view, and the live tail that feeds it.
 *
 * Data flows from `reader.js` through `follower.js` into the model of the selected pane: `message-pane.js`,
 * `table-pane.js` or `response/pane.js`. Each model reads the stream independently of the others.
 */

import { button } from "../../components/button.js";
import { icon } from "../../components/icon.js";
import { badge } from "../../components/page.js";
import { banner, emptyState, errorState, loadingState } from "../../components/states.js";
import { tabs } from "../../components/tabs.js";
import { h, loadStyles, replace } from "../../lib/dom.js";
import { currentRoute, updateQuery } from "../../lib/router.js";
import { addShortcut } from "../../lib/shortcuts.js";
import { follow } from "./follower.js";
import { askForPage } from "./go-to.js";
import { MessagePane } from "./message-pane.js";
import { StreamReader } from "./reader.js";
import { JobLog } from "./response/job-log.js";
import { ResponsePane } from "./response/pane.js";
import { ResponseText } from "./response/text.js";
import { TablePane } from "./table-pane.js";
import { ViewFinder } from "./view-finder.js";

await loadStyles(new URL("./viewer.css", import.meta.url));

const FILTER_DELAY_MS = 120;
const VIEW_LABELS = { json: "JSON", text: "Text", hex: "Hex", table: "Table", response: "Response", log: "Log" };
/** @type {Record<string, [label: string, tone: import("../../components/page.js").Tone]>} */
const STATUS_BADGES = {
  loading: ["Connecting", "neutral"],
  live: ["Live", "success"],
  paused: ["Paused", "neutral"],
  reconnecting: ["Reconnecting", "warning"],
  closed: ["End of stream", "neutral"],
  deleted: ["Deleted", "danger"],
  failed: ["Stopped", "danger"],
};
const SKIP_NOTICES = {
  gone: "The stream was trimmed or recreated before all messages were read. The viewer continues at its current end.",
  lagging: "The viewer was far behind and skipped to the newest messages. Scroll up to read the others.",
};

/** The viewer of a stream. It keeps its state in the query parameters `view`, `filter` and `type`. */
export class Viewer {
  #signal;
  #onDeleted;
  #reader;
  #isJson;
  #views;
  #view;
  #messages;
  #table;
  #response;
  #log;
  #status = "loading";
  /** @type {?Error} */
  #error = null;
  /** @type {"user" | "scroll" | null} What paused the tail. Scrolling to the end undoes only "scroll". */
  #pausedBy = null;
  /** @type {?AbortController} Aborts the running `follow` call. */
  #following = null;

  #tabs = h("div");
  #badge = h("span", { role: "status", "aria-label": "Live tail" });
  #notice = h("div", { class: "viewer-notice" });
  #body = h("div", { class: "viewer-body" });
  #filterInput = h("input", { type: "search", placeholder: "Filter", "aria-label": "Filter messages", maxlength: 200 });
  #pauseButton = button({ label: "Pause", icon: "pause", onclick: () => this.#togglePause() });
  #goToButton = button({ label: "Go to", onclick: () => this.#goTo() });
  #latestButton = button({ label: "Latest", icon: "arrow-down", onclick: () => this.#jumpToLatest() });

  /**
   * @param {object} options
   * @param {string} options.path
   * @param {string} options.contentType
   * @param {() => void} options.onDeleted Called when a read finds that the stream does not exist.
   * @param {AbortSignal} options.signal Stops the viewer and releases its connection.
   */
  constructor({ path, contentType, onDeleted, signal }) {
    const { query } = currentRoute();
    const mediaType = contentType.split(";")[0].trim().toLowerCase();
    this.#signal = signal;
    this.#onDeleted = onDeleted;
    this.#reader = new StreamReader(path);
    this.#isJson = mediaType === "application/json";
    this.#views = ["json", "text", "hex"];
    const optionalViews = this.#isJson ? ["table", "response", "log"] : ["response"];
    this.#views.push(...optionalViews.filter((view) => view === query.get("view")));
    this.#view = this.#views.includes(query.get("view")) ? query.get("view") : defaultView(mediaType);
    const viewFinder = new ViewFinder({
      reader: this.#reader,
      isJson: this.#isJson,
      signal,
      onFound: (view) => this.#offerView(view),
    });
    this.#messages = new MessagePane({
      reader: this.#reader,
      isJson: this.#isJson,
      signal,
      onChange: () => viewFinder.search(this.#messages.model.pages),
      onLeaveEnd: () => this.#pausedBy || this.#setPausedBy("scroll"),
      onReachEnd: () => this.#pausedBy === "scroll" && this.#setPausedBy(null),
    });
    this.#table = new TablePane({ reader: this.#reader, type: query.get("type"), signal });
    this.#response = new ResponsePane({
      reader: this.#reader,
      label: "Response",
      description: "This view joins the chunks of AI responses.",
      createText: () => new ResponseText(this.#isJson),
      signal,
    });
    this.#log = new ResponsePane({
      reader: this.#reader,
      label: "Log",
      description: "This view shows the log of a job.",
      createText: () => new JobLog(),
      signal,
    });
    this.#log.element.classList.add("mono");
    this.#filterInput.value = query.get("filter") ?? "";

    const controls = [this.#badge, this.#goToButton, this.#latestButton, this.#pauseButton];
    const toolbar = h("div", { class: "viewer-toolbar" }, this.#tabs, this.#filterInput, controls);
    this.element = h("section", { class: "viewer", "aria-label": "Stream content" }, toolbar, this.#notice, this.#body);
    this.#listen();
    this.#renderTabs();
    this.#configurePane();
    this.#restart();
  }

  /** Replace the pending live read, which cannot tell an idle stream from a server that has stopped responding. */
  reconnect() {
    if (this.#status !== "live") return;
    this.#status = "reconnecting";
    this.#restart();
  }

  get #pane() {
    if (this.#view === "response") return this.#response;
    if (this.#view === "log") return this.#log;
    return this.#view === "table" ? this.#table : this.#messages;
  }

  get #hasEnded() {
    return ["closed", "deleted", "failed"].includes(this.#status);
  }

  #listen() {
    const signal = this.#signal;
    let timer;
    this.#filterInput.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(() => {
        if (signal.aborted) return;
        updateQuery({ filter: this.#filterInput.value || null });
        this.#configurePane();
      }, FILTER_DELAY_MS);
    });
    // Browsers allow six HTTP/1.1 connections per origin across all tabs, so a hidden tab must not hold one.
    document.addEventListener("visibilitychange", () => this.#restart(), { signal });
    addShortcut({ keys: "/", description: "Filter messages", run: () => this.#filterInput.focus(), signal });
    addShortcut({ keys: "p", description: "Pause or resume the live tail", run: () => this.#togglePause(), signal });
    addShortcut({ keys: "o", description: "Go to a time or an offset", run: () => this.#goTo(), signal });
    addShortcut({ keys: "l", description: "Jump to the latest message", run: () => this.#jumpToLatest(), signal });
  }

  #offerView(view) {
    if (this.#views.includes(view)) return;
    this.#views.push(view);
    const { query } = currentRoute();
    const hasUserChosen = query.has("view") || query.has("filter") || this.#pausedBy;
    if (view === "log" && !hasUserChosen) this.#selectView(view);
    this.#renderTabs();
  }

  async #goTo() {
    if (this.#goToButton.hidden) return;
    const page = await askForPage(this.#reader, this.#signal);
    if (!page) return;
    if (page.startOffset === page.nextOffset) return this.#jumpToLatest();
    this.#setPausedBy("user");
    this.#messages.model.reset(page);
    this.#render();
  }

  #selectView(view) {
    const previousPane = this.#pane;
    this.#view = view;
    updateQuery({ view });
    this.#configurePane();
    if (this.#pane !== previousPane) this.#resume();
  }

  #configurePane() {
    // Joined text and the hex dump of a byte stream have no records that a filter could select.
    this.#filterInput.disabled = this.#pane instanceof ResponsePane || (this.#view === "hex" && !this.#isJson);
    if (this.#pane instanceof ResponsePane) return;
    this.#pane.configure({ format: this.#view, filter: this.#filterInput.disabled ? "" : this.#filterInput.value });
  }

  #togglePause() {
    if (!this.#hasEnded) this.#setPausedBy(this.#pausedBy ? null : "user");
  }

  #setPausedBy(pausedBy) {
    this.#pausedBy = pausedBy;
    this.#restart();
  }

  #jumpToLatest() {
    if (this.#pane instanceof ResponsePane) this.#pane.scrollToEnd();
    if (this.#status !== "deleted") this.#resume({ isReload: this.#pane === this.#messages });
  }

  /** Follow the stream again, even after a failure. */
  #resume(options) {
    this.#status = "loading";
    this.#error = null;
    this.#pausedBy = null;
    replace(this.#notice);
    this.#restart(options);
  }

  /** Stop the live tail, and start it again unless it is paused or has ended, or the tab is hidden. */
  #restart({ isReload = false } = {}) {
    this.#following?.abort();
    this.#messages.isFollowing = !this.#pausedBy;
    if (!this.#pausedBy && !this.#hasEnded && !document.hidden) {
      this.#following = new AbortController();
      follow({
        reader: this.#reader,
        model: this.#pane.model,
        isReload,
        signal: AbortSignal.any([this.#signal, this.#following.signal]),
        onStatus: (status, error) => this.#setStatus(status, error),
        onSkip: (reason) => {
          // A table that was loaded again lacks nothing, and a response has its own notice.
          if (this.#pane === this.#messages) replace(this.#notice, banner("warning", SKIP_NOTICES[reason]));
        },
      });
    }
    this.#render();
  }

  /**
   * @param {import("./follower.js").Status} status
   * @param {?Error} error
   */
  #setStatus(status, error = null) {
    if (status === this.#status && this.#pane.element.isConnected) return;
    this.#status = status;
    this.#error = error;
    if (status === "deleted") this.#onDeleted();
    this.#render();
  }

  #renderTabs() {
    const items = this.#views.map((id) => ({ id, label: VIEW_LABELS[id] }));
    replace(this.#tabs, tabs({ label: "View", items, selected: this.#view, onSelect: (id) => this.#selectView(id) }));
  }

  #render() {
    const isPaused = this.#pausedBy && !this.#hasEnded;
    replace(this.#badge, badge(...STATUS_BADGES[isPaused ? "paused" : this.#status]));
    replace(this.#pauseButton, icon(isPaused ? "play" : "pause"), isPaused ? "Resume" : "Pause");
    this.#goToButton.hidden = this.#pane !== this.#messages || this.#status === "deleted";
    this.#pauseButton.hidden = this.#hasEnded;
    this.#latestButton.hidden = !this.#pausedBy || this.#pane !== this.#messages || this.#status === "deleted";
    this.#messages.refresh();
    const content = this.#renderContent();
    if (content !== this.#body.firstChild) replace(this.#body, content);
  }

  #renderContent() {
    if (this.#error) return errorState(this.#error, { onRetry: () => this.#resume() });
    if (this.#pane.model.lastPage) return this.#pane.element;
    if (this.#status !== "deleted") return loadingState("Loading messages");
    return emptyState({ icon: "trash", title: "Stream not found", message: "It was deleted or has expired." });
  }
}

function defaultView(mediaType) {
  if (/json(l|-seq)?$/.test(mediaType)) return "json";
  return /^text\/|(xml|yaml|javascript)$/.test(mediaType) ? "text" : "hex";
}
