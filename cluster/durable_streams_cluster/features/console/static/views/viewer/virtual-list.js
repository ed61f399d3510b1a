/** A scrolling list that has DOM nodes only for the rows near the viewport. */

import { h, uniqueId } from "../../lib/dom.js";

export const ROW_HEIGHT_PX = 24;
const OVERSCAN_ROWS = 8;

/**
 * A list of rows of equal height, with one selected row that the arrow keys move.
 *
 * Rows are objects with a numeric `key` that increases along the list. The list keeps the first visible key in place
 * when rows are added or removed above it, and renders a row again only if it is a different object.
 * @template {{key: number}} Row
 */
export class VirtualList {
  /** Whether the list stays scrolled to its end when the rows change. */
  isPinned = false;
  #rows = [];
  #nodes = new Map();
  #body;
  /** Has the height of all rows, and contains the body. */
  #track;
  #options;
  #selectedKey = null;
  #scrollTop = 0;
  /** @type {?{key: number, hiddenPx: number}} The first visible row's key, and how far it is scrolled out of view. */
  #anchor = null;

  /**
   * @param {object} options
   * @param {string} options.label
   * @param {(row: Row) => HTMLElement} options.renderRow
   * @param {(row: Row) => void} options.onOpen Called on a click or on Enter.
   * @param {(direction: -1 | 1) => void} [options.onScroll] Called when the user scrolls.
   * @param {HTMLElement} [options.header] A sticky header row, which makes the list a grid.
   * @param {AbortSignal} options.signal
   */
  constructor(options) {
    const { label, header, signal } = options;
    this.#options = options;
    this.#body = h("div", { class: "virtual-body", role: header ? "rowgroup" : "presentation" });
    this.#track = h("div", { class: "virtual-track", role: "presentation" }, this.#body);
    this.element = h(
      "div",
      {
        class: "virtual-list",
        role: header ? "grid" : "listbox",
        tabindex: "0",
        "aria-label": label,
        style: { "--row-height": `${ROW_HEIGHT_PX}px` },
        onscroll: () => this.#handleScroll(),
        onkeydown: (event) => this.#handleKey(event),
      },
      header,
      this.#track,
    );
    const observer = new ResizeObserver(() => this.setRows(this.#rows));
    observer.observe(this.element);
    signal.addEventListener("abort", () => observer.disconnect());
  }

  get pxToStart() {
    return this.element.scrollTop;
  }

  get pxToEnd() {
    return this.element.scrollHeight - this.element.clientHeight - this.element.scrollTop;
  }

  /** Show `rows`. The caller may pass the same array again after changing it. */
  setRows(rows) {
    this.#handleScroll(); // The event for the user's latest scrolling may still be pending.
    this.#rows = rows;
    this.#track.style.height = `${rows.length * ROW_HEIGHT_PX}px`;
    if (this.isPinned) this.element.scrollTop = this.element.scrollHeight;
    else if (this.#anchor) {
      const top = this.#indexOf(this.#anchor.key) * ROW_HEIGHT_PX + this.#anchor.hiddenPx;
      // Assigning the current position would interrupt smooth scrolling.
      if (Math.abs(top - this.element.scrollTop) >= 1) this.element.scrollTop = top;
    }
    this.#render();
  }

  /** Forget the position and the selection, because the next rows have unrelated keys. */
  reset() {
    this.#selectedKey = null;
    this.element.scrollTop = 0;
    this.#scrollTop = 0;
    this.#anchor = null;
  }

  #handleScroll() {
    const { scrollTop } = this.element;
    if (scrollTop === this.#scrollTop || this.element.hidden) return;
    const direction = Math.sign(scrollTop - this.#scrollTop);
    this.#render();
    // The browser also scrolls up when the list grows taller, but then the list is still at its end.
    if (direction > 0 || this.pxToEnd > 1) this.#options.onScroll?.(direction);
  }

  #handleKey(event) {
    if (event.ctrlKey || event.metaKey || event.altKey || !this.#rows.length) return;
    const { first, count } = this.#viewport();
    const selected = this.#selectedKey === null ? -1 : this.#indexOf(this.#selectedKey);
    const isVisible = selected >= first && selected <= first + count;
    const step = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1, PageDown: count, PageUp: -count }[event.key];
    if (event.key === "Enter" && isVisible) this.#options.onOpen(this.#rows[selected]);
    else if (event.key === "Home") this.#select(0);
    else if (event.key === "End") this.#select(Infinity);
    else if (!step) return;
    else if (isVisible) this.#select(selected + step);
    else this.#select(step > 0 ? first : first + count - 1);
    event.preventDefault();
  }

  #select(wantedIndex) {
    const index = Math.min(Math.max(wantedIndex, 0), this.#rows.length - 1);
    this.#selectedKey = this.#rows[index].key;
    const top = index * ROW_HEIGHT_PX;
    const minScrollTop = top + ROW_HEIGHT_PX - this.#visibleHeightPx();
    this.element.scrollTop = Math.min(Math.max(this.element.scrollTop, minScrollTop), top);
    this.#handleScroll();
    this.#render();
  }

  /** Return the index of the last row whose key is at most `key`, or 0. */
  #indexOf(key) {
    let [low, high] = [0, this.#rows.length - 1];
    while (low < high) {
      const middle = Math.ceil((low + high) / 2);
      if (this.#rows[middle].key <= key) low = middle;
      else high = middle - 1;
    }
    return low;
  }

  #visibleHeightPx() {
    return this.element.clientHeight - (this.#options.header?.offsetHeight ?? 0);
  }

  #viewport() {
    const first = Math.floor(Math.max(this.element.scrollTop, 0) / ROW_HEIGHT_PX);
    return { first, count: Math.ceil(this.#visibleHeightPx() / ROW_HEIGHT_PX) };
  }

  #render() {
    const { first, count } = this.#viewport();
    this.#scrollTop = this.element.scrollTop;
    const firstRow = this.#rows[first];
    this.#anchor = firstRow ? { key: firstRow.key, hiddenPx: this.#scrollTop - first * ROW_HEIGHT_PX } : null;

    const start = Math.max(first - OVERSCAN_ROWS, 0);
    const rows = this.#rows.slice(start, first + count + OVERSCAN_ROWS);
    const nodes = new Map(rows.map((row) => [row, this.#nodes.get(row) ?? this.#createNode(row)]));
    for (const [row, node] of this.#nodes) if (!nodes.has(row)) node.remove();
    this.#nodes = nodes;
    this.#body.style.paddingTop = `${start * ROW_HEIGHT_PX}px`;
    this.element.removeAttribute("aria-activedescendant");
    // Nodes that stay are not moved, so that they keep the user's text selection.
    let next = this.#body.firstChild;
    for (const [row, node] of nodes) {
      if (node === next) next = node.nextSibling;
      else this.#body.insertBefore(node, next);
      const isSelected = row.key === this.#selectedKey;
      node.setAttribute("aria-selected", isSelected);
      if (isSelected) this.element.setAttribute("aria-activedescendant", node.id);
    }
  }

  #createNode(row) {
    const node = this.#options.renderRow(row);
    node.id = uniqueId("row");
    node.classList.add("virtual-row");
    node.setAttribute("role", this.#options.header ? "row" : "option");
    node.addEventListener("click", () => {
      if (getSelection()?.isCollapsed === false) return;
      this.#selectedKey = row.key;
      this.#render();
      this.#options.onOpen(row);
    });
    return node;
  }
}
