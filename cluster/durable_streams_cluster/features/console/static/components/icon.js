/** Line icons on a 16 by 16 grid. */

import { svg } from "../lib/dom.js";

const circle = (x, y, radius) =>
  `M${x - radius} ${y}a${radius} ${radius} 0 1 0 ${2 * radius} 0a${radius} ${radius} 0 1 0 ${-2 * radius} 0`;

const PATHS = {
  alert: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  "arrow-down": "M8 3v10M4 9l4 4 4-4",
  "arrow-up": "M8 13V3M4 7l4-4 4 4",
  check: "M3 8.5L6.5 12 13 4.5",
  close: "M4 4l8 8M12 4l-8 8",
  cluster: `${circle(8, 3.5, 2)}${circle(3.5, 12, 2)}${circle(12.5, 12, 2)}M7 5.3l-2.5 4.9M9 5.3l2.5 4.9M5.5 12h5`,
  copy: "M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3",
  crown: "M3 12.5L2 5l3.5 2.5L8 3l2.5 4.5L14 5l-1 7.5z",
  dark: "M13.5 9.5A5.8 5.8 0 1 1 6.5 2.5a5 5 0 0 0 7 7z",
  folder: "M2 3.5h4L7.5 5H14v8H2z",
  fork: `${circle(4.5, 3.5, 1.5)}${circle(11.5, 3.5, 1.5)}${circle(4.5, 12.5, 1.5)}M4.5 5v6M11.5 5c0 4-7 2-7 5`,
  info: `${circle(8, 8, 6)}M8 7.5V11M8 5v.01`,
  key: `${circle(5, 11, 2.8)}M7 9l6.5-6.5M11 5l2 2`,
  keyboard: "M1.5 4h13v8.5h-13zM4.5 7h.01M8 7h.01M11.5 7h.01M5.5 10h5",
  light:
    `${circle(8, 8, 2.7)}M8 1.5v1M8 13.5v1M1.5 8h1M13.5 8h1` +
    "M3.4 3.4l.7.7M11.9 11.9l.7.7M3.4 12.6l.7-.7M11.9 4.1l.7-.7",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  pause: "M5.5 3.5v9M10.5 3.5v9",
  play: "M4.5 3l8 5-8 5z",
  plus: "M8 3v10M3 8h10",
  refresh: "M13.3 9.5A5.5 5.5 0 1 1 13 5.7M13.5 2.5V6H10",
  search: `${circle(7, 7, 4.5)}M10.5 10.5L14 14`,
  send: "M14 2L9.5 14 7 9 2 6.5zM14 2L7 9",
  "sign-out": "M6.5 2.5H3v11h3.5M7 8h7M11.5 5.5L14 8l-2.5 2.5",
  streams: "M2 4h7M12 4h2M2 8h2M7 8h7M2 12h9",
  subscriptions: "M2.5 11.5L4 9.5V6a4 4 0 0 1 8 0v3.5l1.5 2zM6.5 14h3",
  system: "M2 3h12v8H2zM5.5 13.5h5M8 11v2.5",
  terminal: "M3 4.5L6.5 8 3 11.5M8.5 12H13",
  trash: "M2.5 4.5h11M6 4.5v-2h4v2M4 4.5l.5 9h7l.5-9",
};

/** Create a decorative icon in the color of the text. */
export function icon(name) {
  return svg("svg", { class: "icon", viewBox: "0 0 16 16", "aria-hidden": true }, svg("path", { d: PATHS[name] }));
}
