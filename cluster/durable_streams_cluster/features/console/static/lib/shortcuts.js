/** The registry of keyboard shortcuts. They are inactive while the user types or a dialog is open. */

import { isDialogOpen } from "../components/dialog.js";
import { storedValue } from "./storage.js";

const SEQUENCE_TIMEOUT_MS = 1500;
const TEXT_ENTRY = "input:not([type=checkbox], [type=radio]), textarea, select";

const shortcuts = new Set();
const preference = storedValue("localStorage", "shortcuts");
let previous = { key: "", timeMs: 0 };

/**
 * Register a shortcut until `signal` aborts.
 *
 * @param {{keys: string, description: string, run: () => void, signal: AbortSignal}} shortcut `keys` is one key, such
 *   as "n" or "Space", or a sequence of two, such as "g s".
 */
export function addShortcut(shortcut) {
  if (shortcut.signal.aborted) return;
  shortcuts.add(shortcut);
  shortcut.signal.addEventListener("abort", () => shortcuts.delete(shortcut));
}

/** Return the registered shortcuts, oldest first. */
export function listShortcuts() {
  return [...shortcuts];
}

/** Return whether shortcuts are on. */
export function areShortcutsEnabled() {
  return preference.get() !== "off";
}

/** Switch shortcuts on or off. Speech input can trigger single-key shortcuts by accident (WCAG 2.1.4). */
export function enableShortcuts(isEnabled) {
  preference.set(isEnabled ? null : "off");
}

function onKeydown(event) {
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey || !areShortcutsEnabled()) return;
  if (event.target.closest(TEXT_ENTRY) || isDialogOpen()) return;
  if (event.key === " " && event.target.closest("button, input, summary")) return;
  const key = event.key === " " ? "Space" : event.key;
  const find = (keys) => listShortcuts().findLast((shortcut) => shortcut.keys === keys);
  const isSequence = event.timeStamp - previous.timeMs < SEQUENCE_TIMEOUT_MS;
  const shortcut = (isSequence && find(`${previous.key} ${key}`)) || find(key);
  previous = { key: shortcut ? "" : key, timeMs: event.timeStamp };
  if (shortcut) {
    event.preventDefault();
    shortcut.run();
  }
}

addEventListener("keydown", onKeydown);
