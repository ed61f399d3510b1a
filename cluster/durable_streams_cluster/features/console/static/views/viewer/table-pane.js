/** The table view: the current rows of a state stream, one type at a time. */

import { emptyState } from "../../components/states.js";
import { h, replace } from "../../lib/dom.js";
import { formatCount } from "../../lib/format.js";
import { updateQuery } from "../../lib/router.js";
import { renderJson, renderText } from "./formats.js";
import { inspect } from "./inspector.js";
import { StateRows } from "./state-rows.js";
import { VirtualList } from "./virtual-list.js";

const MAX_COLUMNS = 24;
const MAX_TYPES = 200;
const MAX_CELL_CHARS = 120;
const MIN_COLUMN_CHARS = 6;
const MAX_COLUMN_CHARS = 32;
/** The columns are the fields of this many rows from the top. */
const SAMPLE_ROWS = 200;

/** @typedef {{key: number, name: string, fields: Map<string, string>}} Row */

/** The table of rows, with a selector for the row type. */
export class TablePane {
  #type;
  #filter = "";
  #columns = [];
  #typeNames = [];
  /** @type {VirtualList<Row>} */
  #list;
  #header = h("div", { class: "virtual-row viewer-table-row viewer-table-header", role: "row" });
  #placeholder = h("div", { class: "viewer-placeholder" });
  #summary = h("span", { class: "muted spacer" });
  #typeSelect = h("select", { onchange: () => this.#selectType(this.#typeNames[this.#typeSelect.selectedIndex]) });
  #typeField = h("label", { class: "row muted" }, "Type", this.#typeSelect);

  /**
   * @param {object} options
   * @param {import("./reader.js").StreamReader} options.reader
   * @param {?string} options.type The row type to show, if the stream has it.
   * @param {AbortSignal} options.signal
   */
  constructor({ reader, type, signal }) {
    this.#type = type;
    this.model = new StateRows(reader, () => this.#rebuild());
    this.#list = new VirtualList({
      label: "Rows",
      header: this.#header,
      renderRow: (row) => this.#renderRow(row),
      onOpen: openRow,
      signal,
    });
    const footer = h("div", { class: "viewer-footer" }, this.#summary, this.#typeField);
    this.element = h("div", { class: "viewer-pane" }, this.#list.element, this.#placeholder, footer);
  }

  /** Change the filter. */
  configure({ filter }) {
    if (filter === this.#filter) return;
    this.#filter = filter;
    this.#list.reset();
    this.#rebuild();
  }

  #selectType(type) {
    this.#type = type;
    updateQuery({ type });
    this.#list.reset();
    this.#rebuild();
  }

  #rebuild() {
    const { types } = this.model;
    const typeNames = [...types.keys()].slice(0, MAX_TYPES).sort();
    const type = types.has(this.#type) ? this.#type : typeNames[0];
    // Replacing the options would close the menu while the user has it open.
    if (!isSameList(typeNames, this.#typeNames)) {
      this.#typeNames = typeNames;
      replace(
        this.#typeSelect,
        typeNames.map((name) => h("option", {}, name.slice(0, MAX_CELL_CHARS))),
      );
    }
    this.#typeSelect.selectedIndex = typeNames.indexOf(type);
    this.#typeField.hidden = !types.size;

    const all = types.get(type) ?? new Map();
    const filter = this.#filter.toLowerCase();
    const rows = [];
    for (const [name, fields] of all) {
      if (!filter || isMatch(name, fields, filter)) rows.push({ key: rows.length, name, fields });
    }
    this.#setColumns(rows.slice(0, SAMPLE_ROWS));
    const total = `${formatCount(all.size)} ${all.size === 1 ? "row" : "rows"}`;
    this.#summary.textContent = filter ? `${formatCount(rows.length)} matching of ${total}` : total;
    this.#list.element.hidden = !rows.length;
    this.#placeholder.hidden = rows.length > 0;
    if (!rows.length) replace(this.#placeholder, renderEmptyState(all.size > 0));
    this.#list.setRows(rows);
  }

  #setColumns(sample) {
    const names = new Set();
    for (const { fields } of sample) for (const name of fields.keys()) if (names.size < MAX_COLUMNS) names.add(name);
    this.#columns = [...names];
    const widths = [
      columnChars(sample.map(({ name }) => name)),
      ...this.#columns.map((name) => columnChars([name, ...sample.map(({ fields }) => fields.get(name) ?? "")])),
    ];
    const { style } = this.#list.element;
    style.setProperty("--column-tracks", widths.map((chars) => `minmax(0, ${chars}fr)`).join(" "));
    style.setProperty("--row-chars", String(widths.reduce((sum, chars) => sum + chars)));
    style.setProperty("--columns", String(widths.length));
    const renderHeader = (name) => h("div", { role: "columnheader" }, renderText(name.slice(0, MAX_CELL_CHARS)));
    replace(this.#header, ["Key", ...names].map(renderHeader));
  }

  #renderRow({ name, fields }) {
    const renderCell = (json = "") => {
      const text = json.startsWith('"') ? JSON.parse(json) : json;
      const render = text === json ? renderJson : renderText;
      return h("div", { role: "gridcell" }, render(text.slice(0, MAX_CELL_CHARS).replaceAll("\n", " "), this.#filter));
    };
    return h(
      "div",
      { class: "viewer-table-row" },
      h("div", { role: "rowheader", class: "syntax-key" }, renderText(name.slice(0, MAX_CELL_CHARS), this.#filter)),
      this.#columns.map((column) => renderCell(fields.get(column))),
    );
  }
}

/** Return a column width, in characters, for these texts. It is rounded up so that live updates rarely change it. */
function columnChars(texts) {
  const longest = Math.max(MIN_COLUMN_CHARS, ...texts.map((text) => text.length));
  return Math.min(MAX_COLUMN_CHARS, Math.ceil(longest / 4) * 4);
}

/** @param {Row} row */
function openRow({ fields }) {
  const members = Array.from(fields, ([name, json]) => `${JSON.stringify(name)}:${json}`);
  inspect({ title: "Row", text: `{${members.join(",")}}`, isJson: true });
}

function renderEmptyState(hasRows) {
  if (hasRows) return emptyState({ icon: "search", title: "No matching rows", message: "Change or clear the filter." });
  const message = "This view shows the rows that Durable State change events insert, update and delete.";
  return emptyState({ icon: "streams", title: "No rows", message });
}

function isMatch(name, fields, filter) {
  for (const json of fields.values()) if (json.toLowerCase().includes(filter)) return true;
  return name.toLowerCase().includes(filter);
}

function isSameList(left, right) {
  return left.length === right.length && left.every((item, index) => item === right[index]);
}
