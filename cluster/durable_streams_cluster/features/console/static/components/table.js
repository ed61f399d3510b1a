/** Tables whose rows are updated in place. */

import { h } from "../lib/dom.js";
import { patch } from "../lib/patch.js";

/** @import { Child } from "../lib/dom.js" */

/** @typedef {{header: string, cell: (row: any) => Child, align?: "end", class?: string}} Column */

const STEPS = { ArrowUp: -1, ArrowDown: 1 };

/**
 * Create a table.
 *
 * `setRows` updates the existing nodes of each row, so a refresh preserves the focus and the selection.
 * The nodes also keep their listeners, which therefore should depend only on the row's key.
 *
 * @param {object} options
 * @param {string} options.label The accessible name.
 * @param {Column[]} options.columns
 * @param {(row: any) => string | null} [options.rowHref] The address that a row opens. Its first cell becomes a link.
 * @param {(row: any, index: number) => unknown} [options.rowKey] The identity of a row. Defaults to its position.
 * @param {boolean} [options.stacksOnPhone] Show each row as a list of labeled values on a narrow screen.
 * @returns {{element: HTMLElement, setRows: (rows: any[]) => void}}
 */
export function table({ label, columns, rowHref, rowKey = (_row, index) => index, stacksOnPhone = false }) {
  const classes = (column) => [column.align === "end" && "align-end", column.class];
  const headers = columns.map((column) => h("th", { scope: "col", class: classes(column) }, column.header));
  const body = h("tbody", { onclick: openRow, onkeydown: moveWithArrows });
  let rowsByKey = new Map();

  function createCells(row) {
    const cells = columns.map((column) =>
      h("td", { class: classes(column), "data-label": stacksOnPhone ? column.header : null }, column.cell(row)),
    );
    const href = rowHref?.(row);
    if (href) {
      const link = cells[0].querySelector("a") ?? cells[0].appendChild(h("a", { href }, [...cells[0].childNodes]));
      link.classList.add("row-link");
    }
    return cells;
  }

  function setRows(rows) {
    const previous = rowsByKey;
    rowsByKey = new Map();
    rows.forEach((row, index) => {
      const key = rowKey(row, index);
      const element = previous.get(key) ?? h("tr");
      patch(element, ...createCells(row));
      rowsByKey.set(key, element);
    });
    for (const [key, element] of previous) {
      if (!rowsByKey.has(key)) element.remove();
    }
    let next = body.firstChild;
    for (const element of rowsByKey.values()) {
      if (element === next) next = element.nextSibling;
      else body.insertBefore(element, next);
    }
  }

  const element = h("table", { class: "table", "aria-label": label }, h("thead", h("tr", headers)), body);
  return { element: h("div", { class: "table-scroll" }, element), setRows };
}

/** Move the focus `step` rows down among the linked rows in `container`, or to the first one if none has it. */
export function moveRowFocus(container, step) {
  const links = [...container.querySelectorAll(".row-link")];
  const index = links.findIndex((link) => link.closest("tr").contains(document.activeElement));
  links[index < 0 ? 0 : index + step]?.focus();
}

function openRow(event) {
  if (event.target.closest("a, button, input") || getSelection()?.isCollapsed === false) return;
  event.target.closest("tr")?.querySelector(".row-link")?.click();
}

function moveWithArrows(event) {
  if (!(event.key in STEPS)) return;
  event.preventDefault();
  moveRowFocus(event.currentTarget, STEPS[event.key]);
}
