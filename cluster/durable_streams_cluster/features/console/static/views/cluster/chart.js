/** A live line chart in SVG, with a cursor that follows the pointer or the arrow keys. */

import { h, svg } from "../../lib/dom.js";
import { patch } from "../../lib/patch.js";

/** The plot's coordinates run from 0 to this value on both axes. CSS stretches them to the available space. */
const SIZE = 1000;
const MINUTE_MS = 60_000;

/**
 * @typedef {object} ChartOptions
 * @property {string} title
 * @property {{key: string, label: string}[]} series The properties of a point to draw.
 * @property {(value: number) => string} format Format a value with its unit.
 * @property {number} minTop The lowest value at the top of the axis, so that an idle chart has a sensible scale.
 * @property {number} [unitBase] 1024 for bytes, so that the axis ends at a round number of KiB or MiB.
 */

/**
 * Create a chart. After `markStale`, it claims nothing about the present until it gets new points.
 * @param {ChartOptions} options
 * @returns {{element: HTMLElement, setPoints: (points: import("./traffic.js").TrafficPoint[]) => void,
 *   markStale: () => void}}
 */
export function lineChart({ title, series, format, minTop, unitBase = 1000 }) {
  let points = [];
  /** The point under the cursor, or undefined to follow the newest one. */
  let cursor;
  let isStale = false;

  const legend = h("dl", { class: "chart-legend" });
  const valueAxis = h("div", { class: "chart-value-axis", "aria-hidden": true });
  const timeAxis = h("div", { class: "chart-time-axis", "aria-hidden": true });
  const drawing = svg("svg", { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none", "aria-hidden": true });
  // The slider role makes screen readers announce the values as the cursor moves.
  const plot = h(
    "div",
    {
      class: "chart-plot",
      role: "slider",
      tabindex: 0,
      "aria-label": `${title} over time`,
      "aria-valuemin": 0,
      onpointermove: followPointer,
      onpointerleave: () => moveCursor(undefined),
      onblur: () => moveCursor(undefined),
      onkeydown: followKey,
    },
    drawing,
  );

  function moveCursor(point) {
    cursor = point;
    draw();
  }

  function followPointer(event) {
    const { left, width } = plot.getBoundingClientRect();
    const { x } = timeScale(points);
    const distance = (point) => Math.abs(x(point) / SIZE - (event.clientX - left) / width);
    moveCursor(points.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest)));
  }

  function followKey(event) {
    const index = points.indexOf(cursor ?? points.at(-1));
    const target = { ArrowLeft: Math.max(0, index - 1), ArrowRight: index + 1, Home: 0, End: points.length }[event.key];
    if (target === undefined || event.altKey) return;
    event.preventDefault();
    moveCursor(points[target]);
  }

  function draw() {
    const shown = cursor ?? points.at(-1);
    const { x, minutes } = timeScale(points);
    const values = points.flatMap((point) => series.map(({ key }) => point[key] ?? 0));
    const top = roundUp(Math.max(minTop, ...values), unitBase);
    const y = (value) => SIZE * (1 - value / top);
    const isKnown = (key) => shown[key] != null && (cursor || !isStale);
    const readings = series.map(({ key, label }) => [label, isKnown(key) ? format(shown[key]) : "–"]);
    const endMs = points.at(-1).timeMs;
    const [start, end] = isStale
      ? [endMs - minutes * MINUTE_MS, endMs].map(formatClock)
      : [`${minutes} min ago`, "now"];
    const caption = cursor ? describePoint(cursor) : "";

    patch(legend, ...readings.map(legendEntry));
    patch(valueAxis, ...[format(top), format(top / 2), "0"].map((text) => h("span", {}, text)));
    patch(timeAxis, ...[start, caption, end].map((text) => h("span", {}, text)));
    drawing.replaceChildren(
      svg("path", { class: "chart-grid", d: [0, SIZE / 2, SIZE].map((level) => `M0,${level}H${SIZE}`).join("") }),
      ...series.map(({ key }, index) => drawSeries(segments(points, key, x, y), index)),
      verticalLines("chart-leader-change", points.filter((point) => point.newLeaders.length > 0).map(x)),
      verticalLines("chart-cursor", cursor ? [x(cursor)] : []),
    );
    plot.ariaValueMax = String(points.length - 1);
    plot.ariaValueNow = String(points.indexOf(shown));
    plot.ariaValueText = [caption || "Now", ...readings.map((reading) => reading.join(" "))].join(", ");
  }

  return {
    element: h("section", { class: "chart" }, h("h3", {}, title), legend, valueAxis, plot, timeAxis),
    setPoints(newPoints) {
      points = newPoints;
      isStale = false;
      moveCursor(points.includes(cursor) ? cursor : undefined);
    },
    markStale() {
      isStale = true;
      draw();
    },
  };
}

/** Return a time axis that ends at the newest point and grows by whole minutes. */
function timeScale(points) {
  const endMs = points.at(-1).timeMs;
  const minutes = Math.max(1, Math.ceil((endMs - points[0].timeMs) / MINUTE_MS));
  return { minutes, x: (point) => SIZE * (1 - (endMs - point.timeMs) / (minutes * MINUTE_MS)) };
}

/** Round up to a value that is round, and whose half is too. */
function roundUp(value, unitBase) {
  const unit = unitBase ** Math.floor(Math.log(value) / Math.log(unitBase));
  const magnitude = unit * 10 ** Math.floor(Math.log10(value / unit));
  const rounded = [1, 2, 4, 6, 8].map((step) => step * magnitude).find((step) => step >= value) ?? 10 * magnitude;
  return rounded / unit >= 1000 ? unit * unitBase : rounded;
}

/** Return the coordinates of each run of known values. An unknown value is a gap, not a zero. */
function segments(points, key, x, y) {
  /** @type {[x: number, y: number][][]} */
  const runs = [[]];
  for (const point of points) {
    if (point[key] == null) runs.push([]);
    else runs.at(-1)?.push([x(point), y(point[key])]);
  }
  return runs.filter((run) => run.length > 0);
}

function drawSeries(runs, index) {
  // The closing "h0" gives a run of one point a line cap, which shows as a dot.
  const line = runs.map((run) => `M${run.join("L")}h0`).join("");
  const area = runs.map((run) => `M${run.join("L")}V${SIZE}H${run[0][0]}Z`).join("");
  return svg(
    "g",
    { class: `chart-series-${index}` },
    svg("path", { class: "chart-area", d: area }),
    svg("path", { class: "chart-line", d: line }),
  );
}

function verticalLines(className, positions) {
  return svg("path", { class: className, d: positions.map((position) => `M${position},0V${SIZE}`).join("") });
}

/**
 * @param {string[]} reading
 * @param {number} index
 */
function legendEntry([label, value], index) {
  return h("div", { class: `chart-series-${index}` }, h("dt", {}, label), h("dd", {}, value));
}

function formatClock(timeMs) {
  return new Date(timeMs).toLocaleTimeString();
}

function describePoint({ timeMs, newLeaders }) {
  return [formatClock(timeMs), ...newLeaders.map((node) => `${node} became leader`)].join(" · ");
}
