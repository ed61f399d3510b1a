/** The choice between the light and the dark theme. `styles/tokens.css` has the colors. */

import { storedValue } from "./storage.js";

const THEMES = /** @type {const} */ (["system", "light", "dark"]);
const preference = storedValue("localStorage", "theme");

/** @returns {"system" | "light" | "dark"} */
export function currentTheme() {
  return THEMES.find((theme) => theme === preference.get()) ?? "system";
}

/** Switch to the next theme and remember it. */
export function cycleTheme() {
  preference.set(THEMES[(THEMES.indexOf(currentTheme()) + 1) % THEMES.length]);
  applyTheme();
}

/** Apply the remembered theme to the page. */
export function applyTheme() {
  document.documentElement.dataset.theme = currentTheme();
}
