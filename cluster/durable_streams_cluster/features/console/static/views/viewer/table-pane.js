/** The table view: the current rows of a state stream, one type at a time. */

import { properties } from "../../components/page.js";
import { emptyState } from "../../components/states.js";
import { h, replace } from "../../lib/dom.js";
import { createMatcher } from "../../lib/filter.js";
import { formatCount } from "../../lib/format.js";
import { updateQuery } from "../../lib/router.js";
import { renderJson, renderText } from "./formats.js";
import { inspect } from "./inspector.js";
import { StateRows } from "./state-rows.js";
import { VirtualList } from "./virtual-list.js";

const MAX_COLUMNS = 50;
const MAX_TYPES = 200;
const MAX_CELL_CHARS = 120;
const MIN_COLUMN_CHARS = 6;
const MAX_COLUMN_CHARS = 32;
const HIDDEN_FIELDS_HEADER = "Other fields";

/** @typedef {{key: number, name: string, fields: Map<string, string>}} Row */

/** The table of rows, with a selector for the row type. */
export class TablePane {
  #type;
  /** Whether the table has shown rows. From then on, only the user changes the type. */
  #hasShownRows = false;
  #filter = "";
  #columns = [];
  #hasHiddenFields = false;
  #typeNames = [];
  #unlistedTypeCount = 0;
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
    if (!this.#hasShownRows && types.size) {
      this.#hasShownRows = true;
      if (!types.has(this.#type)) this.#type = [...types.keys()].sort()[0];
      updateQuery({ type: this.#type });
    }
    this.#renderTypes();

    const all = types.get(this.#type) ?? new Map();
    const filter = this.#filter;
    const isMatch = createMatcher(filter);
    const rows = [];
    for (const [name, fields] of all) {
      if (!filter || hasMatch(name, fields, isMatch)) rows.push({ key: rows.length, name, fields });
    }
    const fieldLengths = measureFields(rows);
    this.#setColumns(rows, fieldLengths);
    const total = `${formatCount(all.size)} ${all.size === 1 ? "row" : "rows"}`;
    const rowSummary = filter ? `${formatCount(rows.length)} matching of ${total}` : total;
    this.#summary.textContent = rows.length ? `${rowSummary}, ${describeFields(fieldLengths.size)}` : rowSummary;
    this.#list.element.hidden = !rows.length;
    this.#placeholder.hidden = rows.length > 0;
    if (!rows.length) replace(this.#placeholder, renderEmptyState(all.size, types.size));
    this.#list.setRows(rows);
  }

  /** Update the type selector. It lists the selected type even if that has no rows. */
  #renderTypes() {
    const { types } = this.model;
    this.#typeField.hidden = !types.size;
    if (!types.size) return;
    const names = [...new Set([...types.keys()].slice(0, MAX_TYPES)).add(this.#type)].sort();
    const unlistedCount = types.size - names.filter((name) => types.has(name)).length;
    // Replacing the options would close the menu while the user has it open.
    if (!isSameList(names, this.#typeNames) || unlistedCount !== this.#unlistedTypeCount) {
      this.#typeNames = names;
      this.#unlistedTypeCount = unlistedCount;
      replace(
        this.#typeSelect,
        names.map((name) => h("option", {}, truncate(name))),
        unlistedCount > 0 && h("option", { disabled: true }, `${formatCount(unlistedCount)} more`),
      );
    }
    this.#typeSelect.selectedIndex = names.indexOf(this.#type);
  }

  #setColumns(rows, fieldLengths) {
    this.#columns = [...fieldLengths.keys()].slice(0, MAX_COLUMNS);
    this.#hasHiddenFields = fieldLengths.size > MAX_COLUMNS;
    const headers = ["Key", ...this.#columns];
    const lengths = [
      rows.reduce((longest, { name }) => Math.max(longest, name.length), 0),
      ...this.#columns.map((name) => fieldLengths.get(name)),
    ];
    if (this.#hasHiddenFields) {
      headers.push(HIDDEN_FIELDS_HEADER);
      lengths.push(HIDDEN_FIELDS_HEADER.length);
    }
    const widths = lengths.map(columnChars);
    const { style } = this.#list.element;
    style.setProperty("--column-tracks", widths.map((chars) => `minmax(0, ${chars}fr)`).join(" "));
    style.setProperty("--row-chars", String(widths.reduce((sum, chars) => sum + chars)));
    style.setProperty("--columns", String(widths.length));
    const renderHeader = (name) => h("div", { role: "columnheader" }, renderText(truncate(name)));
    replace(this.#header, headers.map(renderHeader));
  }

  #renderRow({ name, fields }) {
    const renderCell = (json = "") => {
      const text = cellText(json);
      const render = text === json ? renderJson : renderText;
      return h("div", { role: "gridcell" }, render(truncate(text).replaceAll("\n", " "), this.#filter));
    };
    const hiddenCount = fields.size - this.#columns.filter((column) => fields.has(column)).length;
    const hiddenMark = hiddenCount > 0 && `${formatCount(hiddenCount)} more`;
    return h(
      "div",
      { class: "viewer-table-row" },
      h("div", { role: "rowheader", class: "syntax-key" }, renderText(truncate(name), this.#filter)),
      this.#columns.map((column) => renderCell(fields.get(column))),
      this.#hasHiddenFields && h("div", { role: "gridcell", class: "muted" }, hiddenMark),
    );
  }
}

/** Return the length of the longest text, including the name, for each field that any of the rows has. */
function measureFields(rows) {
  const lengths = new Map();
  for (const { fields } of rows) {
    for (const [name, json] of fields) lengths.set(name, Math.max(lengths.get(name) ?? name.length, json.length));
  }
  return lengths;
}

function describeFields(count) {
  if (count > MAX_COLUMNS) return `${MAX_COLUMNS} of ${formatCount(count)} fields. Open a row to see all its fields.`;
  return `${count} ${count === 1 ? "field" : "fields"}`;
}

/** Return a column width in characters. It is rounded up so that live updates rarely change it. */
function columnChars(textLength) {
  return Math.min(MAX_COLUMN_CHARS, Math.ceil(Math.max(MIN_COLUMN_CHARS, textLength) / 4) * 4);
}

function cellText(json) {
  return json.startsWith('"') ? JSON.parse(json) : json;
}

function truncate(text) {
  return text.length > MAX_CELL_CHARS ? `${text.slice(0, MAX_CELL_CHARS)}…` : text;
}

/** @param {Row} row */
function openRow({ name: key, fields }) {
  const members = Array.from(fields, ([name, json]) => `${JSON.stringify(name)}:${json}`);
  const details = properties([["Key", h("span", { class: "mono" }, renderText(key))]]);
  inspect({ title: "Row", text: `{${members.join(",")}}`, isJson: true, details });
}

function renderEmptyState(rowCount, typeCount) {
  if (rowCount)
    return emptyState({ icon: "search", title: "No matching rows", message: "Change or clear the filter." });
  if (typeCount) return emptyState({ icon: "streams", title: "No rows of this type", message: "Select another type." });
  const message = "This view shows the rows that Durable State change events insert, update and delete.";
  return emptyState({ icon: "streams", title: "No rows", message });
}

function hasMatch(name, fields, isMatch) {
  for (const json of fields.values()) if (isMatch(cellText(json))) return true;
  return isMatch(name);
}

function isSameList(left, right) {
  return left.length === right.length && left.every((item, index) => item === right[index]);
}
