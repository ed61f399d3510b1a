/** The JSON, text and hex views: a window of the stream that moves as the user scrolls. */

import { button } from "../../components/button.js";
import { properties } from "../../components/page.js";
import { emptyState } from "../../components/states.js";
import { toast } from "../../components/toast.js";
import { h, replace } from "../../lib/dom.js";
import { formatCount, formatPreciseTime } from "../../lib/format.js";
import { shortenOffset } from "../../lib/offsets.js";
import { AppendIndex } from "./appends.js";
import { renderHex, renderJson, renderText } from "./formats.js";
import { inspect } from "./inspector.js";
import { PageWindow } from "./page-window.js";
import { decode, RowIndex } from "./rows.js";
import { ROW_HEIGHT_PX, VirtualList } from "./virtual-list.js";

/** Distance from either end of the list at which scrolling loads the next page. */
const PREFETCH_PX = 20 * ROW_HEIGHT_PX;
/** Slightly more than the advance of a monospace character at the list's font size. */
const COLUMN_WIDTH_PX = 7.4;
const ROW_PADDING_PX = 48;
const MIN_COLUMNS = 20;
/** Enough for a generation of 16 digits and a position below 1 GB. */
const MAX_OFFSET_CHARS = 26;

/** The list of messages, with the controls that load older and newer pages. */
export class MessagePane {
  #options;
  /** @type {{format: "json" | "text" | "hex", filter: string, columns: number}} */
  #layout = { format: "json", filter: "", columns: 120 };
  #index;
  /** @type {VirtualList<import("./rows.js").Row>} */
  #list;
  #appends;
  #isPaging = false;
  #placeholder = h("div", { class: "viewer-placeholder" });
  #startLabel = h("span", { class: "muted" });
  #summary = h("span", { class: "muted spacer" });
  #olderButton = button({ label: "Load older", icon: "arrow-up", variant: "ghost", onclick: () => this.#page(-1) });
  #newerButton = button({ label: "Load newer", icon: "arrow-down", variant: "ghost", onclick: () => this.#page(1) });

  /**
   * @param {object} options
   * @param {import("./reader.js").StreamReader} options.reader
   * @param {boolean} options.isJson
   * @param {AbortSignal} options.signal
   * @param {() => void} options.onChange Called when the window has new content.
   * @param {() => void} options.onLeaveEnd Called when the user scrolls back or opens a message.
   * @param {() => void} options.onReachEnd Called when the user scrolls to the newest message.
   */
  constructor(options) {
    const { reader, signal } = options;
    this.#options = options;
    this.#appends = new AppendIndex(options);
    this.model = new PageWindow(reader, (change) => this.#handleChange(change));
    this.#list = new VirtualList({
      label: "Messages",
      renderRow: (row) => this.#renderRow(row),
      onOpen: (row) => this.#open(row),
      onScroll: (direction) => this.#handleScroll(direction),
      signal,
    });
    this.element = h(
      "div",
      { class: "viewer-pane" },
      this.#list.element,
      this.#placeholder,
      h("div", { class: "viewer-footer" }, this.#summary, this.#startLabel, this.#olderButton, this.#newerButton),
    );
    const observer = new ResizeObserver(([{ contentRect }]) => {
      const gutterPx = parseFloat(getComputedStyle(this.element).getPropertyValue("--gutter-width"));
      const columns = Math.floor((contentRect.width - gutterPx - ROW_PADDING_PX) / COLUMN_WIDTH_PX);
      if (contentRect.width) this.configure({ columns: Math.max(columns, MIN_COLUMNS) });
    });
    observer.observe(this.element);
    signal.addEventListener("abort", () => observer.disconnect());
    this.#rebuild();
  }

  /** Whether the list stays at the newest message. */
  set isFollowing(isFollowing) {
    if (isFollowing === this.#list.isPinned) return;
    this.#list.isPinned = isFollowing;
    if (isFollowing) this.#list.setRows(this.#index.rows);
  }

  /** Change the format, the filter or the width. */
  configure(changes) {
    if (Object.entries(changes).every(([name, value]) => this.#layout[name] === value)) return;
    Object.assign(this.#layout, changes);
    this.#rebuild();
  }

  /** Update the footer and the empty state. */
  refresh() {
    const { model } = this;
    const { rows, recordCount, matchCount } = this.#index;
    const { format, filter } = this.#layout;
    const unit = this.#options.isJson ? "message" : format === "hex" ? "row" : "line";
    const total = `${formatCount(recordCount)} ${unit}${recordCount === 1 ? "" : "s"} loaded`;
    this.#summary.textContent = filter ? `${formatCount(matchCount)} matching of ${total}` : total;
    this.#startLabel.textContent = model.isTrimmed ? "Retention removed older messages" : "No older messages";
    this.#startLabel.hidden = model.hasOlder;
    this.#olderButton.hidden = !model.hasOlder;
    this.#newerButton.hidden = !model.hasNewer || this.#list.isPinned;
    this.#list.element.hidden = !rows.length;
    this.#placeholder.hidden = rows.length > 0;
    if (!rows.length) replace(this.#placeholder, this.#renderEmptyState());
  }

  #renderEmptyState() {
    if (this.#index.recordCount) {
      const message = "The filter applies to the loaded messages and to new ones.";
      return emptyState({ icon: "search", title: "No matching messages", message });
    }
    const message = this.model.lastPage?.isClosed ? "The stream is closed." : "New messages will appear here.";
    return emptyState({ icon: "streams", title: "No messages", message });
  }

  #handleChange(change) {
    if (change === "loaded") this.#list.reset();
    if (change === "appended") {
      this.#show([this.model.lastPage]);
    } else {
      this.#rebuild();
    }
    this.#options.onChange();
  }

  #rebuild() {
    this.#index = new RowIndex({ isJson: this.#options.isJson, ...this.#layout });
    this.#show(this.model.pages);
  }

  #show(newPages) {
    for (const page of newPages) this.#index.add(page);
    this.refresh();
    this.#list.setRows(this.#index.rows);
  }

  #handleScroll(direction) {
    if (direction < 0) {
      this.#options.onLeaveEnd();
      if (this.model.hasOlder && this.#list.pxToStart < PREFETCH_PX) this.#page(-1);
    } else if (this.model.hasNewer) {
      if (!this.#list.isPinned && this.#list.pxToEnd < PREFETCH_PX) this.#page(1);
    } else if (this.#list.pxToEnd <= 1) {
      this.#options.onReachEnd();
    }
  }

  /** Load the older or the newer page. */
  async #page(direction) {
    this.#options.onLeaveEnd();
    if (this.#isPaging) return;
    const { signal } = this.#options;
    this.#isPaging = true;
    try {
      await (direction < 0 ? this.model.loadOlder(signal) : this.model.loadNewer(signal));
      this.refresh();
    } catch (error) {
      if (!signal.aborted) toast(`Cannot load more messages: ${error.message}`, "danger");
    } finally {
      this.#isPaging = false;
    }
  }

  #renderRow({ record, start, end }) {
    if (!record) return h("div", { class: "muted" }, "The rest of this append is too long to show.");
    const { format, filter, columns } = this.#layout;
    const { bytes } = record;
    const props = { class: ["viewer-row", this.#options.isJson && start === record.start && "is-message-start"] };
    const address = record.address + start - record.start;
    if (format === "hex") return h("div", props, renderHex(bytes.subarray(start, end), address));
    // A character takes up to four bytes.
    const text = decode({ bytes, start, end }, 4 * columns).slice(0, 2 * columns);
    const line = text.replace(/\r?\n$/, "").replace(/\r?\n\s*/g, " ");
    const row = h("div", props, format === "json" ? renderJson(line.trimStart(), filter) : renderText(line, filter));
    row.classList.add("has-gutter");
    if (start === record.start) this.#fillGutter(row, record);
    return row;
  }

  async #fillGutter(row, record) {
    const append = await this.#appends.find(record);
    if (!append) return;
    const time = formatPreciseTime(append.time);
    const offset = shortenOffset(append.offset);
    row.dataset.time = time.split(" ")[1];
    row.dataset.offset = offset.length > MAX_OFFSET_CHARS ? `…${offset.slice(1 - MAX_OFFSET_CHARS)}` : offset;
    row.title = `Appended ${time} at offset ${append.offset}`;
  }

  #open({ record }) {
    const { isJson, onLeaveEnd } = this.#options;
    if (!record || (!isJson && this.#layout.format === "hex")) return;
    onLeaveEnd();
    const text = decode(record);
    const isJsonLine = this.#layout.format === "json" && /^\s*[[{]/.test(text);
    const details = h("div");
    this.#appends.find(record).then((append) => replace(details, describeAppend(append)));
    inspect({ title: isJson ? "Message" : "Line", text, isJson: isJson || isJsonLine, details });
  }
}

function describeAppend(append) {
  if (!append) return h("p", { class: "muted" }, "The time and the offset are not available.");
  return properties([
    ["Local time", h("time", { class: "mono", datetime: append.time }, formatPreciseTime(append.time))],
    ["Offset", h("span", { class: "mono" }, append.offset)],
    ["Next offset", h("span", { class: "mono" }, append.nextOffset)],
  ]);
}
