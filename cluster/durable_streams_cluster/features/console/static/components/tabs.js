/** A segmented control that switches between presentations. */

import { h } from "../lib/dom.js";

const STEPS = { ArrowLeft: -1, ArrowRight: 1 };

/**
 * Create a tab list. The arrow keys move the selection.
 *
 * @template {string} Id
 * @param {{label: string, items: {id: Id, label: string}[], selected: Id, onSelect: (id: Id) => void}} options
 */
export function tabs({ label, items, selected, onSelect }) {
  const buttons = items.map((item, index) =>
    h("button", { type: "button", role: "tab", onclick: () => select(index) }, item.label),
  );

  function mark(selectedIndex) {
    buttons.forEach((tab, index) => {
      tab.ariaSelected = String(index === selectedIndex);
      tab.tabIndex = index === selectedIndex ? 0 : -1;
    });
  }

  function select(index) {
    mark(index);
    onSelect(items[index].id);
  }

  function onkeydown(event) {
    if (!(event.key in STEPS)) return;
    event.preventDefault();
    const index = (buttons.indexOf(event.target) + STEPS[event.key] + items.length) % items.length;
    buttons[index].focus();
    select(index);
  }

  mark(
    Math.max(
      items.findIndex((item) => item.id === selected),
      0,
    ),
  );
  return h("div", { class: "tabs", role: "tablist", "aria-label": label, onkeydown }, buttons);
}
