/** The paging controls of the stream list. */

import { button } from "../../components/button.js";
import { h } from "../../lib/dom.js";
import { addShortcut } from "../../lib/shortcuts.js";

/** The cursor that preceded each visited position. The API pages only forward, and this map outlives the view. */
const previousCursors = new Map();

/**
 * Return the paging controls.
 * @param {{onSelect: (after: string) => void, signal: AbortSignal}} options
 * @returns {{element: HTMLElement, update: (position: object, next: string | undefined, summary: string) => void}}
 */
export function pager({ onSelect, signal }) {
  const key = ({ prefix, isGrouped }, after) => JSON.stringify([prefix, isGrouped, after]);
  let cursors = {};
  const go = (name) => cursors[name] !== undefined && onSelect(cursors[name]);
  const buttons = {
    first: button({ label: "First", variant: "ghost", onclick: () => go("first") }),
    previous: button({ label: "Previous", onclick: () => go("previous") }),
    next: button({ label: "Next", onclick: () => go("next") }),
  };
  addShortcut({ keys: "[", description: "Previous page", run: () => go("previous"), signal });
  addShortcut({ keys: "]", description: "Next page", run: () => go("next"), signal });
  const status = h("span", { class: "muted" });
  const element = h(
    "nav",
    { class: "row streams-pager", "aria-label": "Pages", hidden: true },
    status,
    h("span", { class: "spacer" }),
    Object.values(buttons),
  );

  function update(position, next, summary) {
    const { after } = position;
    if (next !== undefined) previousCursors.set(key(position, next), after);
    cursors = { first: after ? "" : undefined, previous: previousCursors.get(key(position, after)), next };
    // A button with the `disabled` attribute would lose the keyboard focus on the last page.
    for (const [name, control] of Object.entries(buttons)) control.ariaDisabled = String(cursors[name] === undefined);
    status.textContent = summary;
    element.hidden = !after && !summary;
  }

  return { element, update };
}
