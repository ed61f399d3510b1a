/** The traffic charts of the cluster view. */

import { card } from "../../components/page.js";
import { h } from "../../lib/dom.js";
import { formatBytes, formatDuration } from "../../lib/format.js";
import { lineChart } from "./chart.js";

const { format: formatNumber } = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

const CHARTS = [
  {
    title: "Append rate",
    series: [{ key: "appendsPerS", label: "Appends" }],
    format: (rate) => `${formatNumber(rate)}/s`,
    minTop: 10,
  },
  {
    title: "Append latency",
    series: [
      { key: "latencyP50S", label: "p50" },
      { key: "latencyP99S", label: "p99" },
    ],
    format: (seconds) => formatDuration(seconds * 1000),
    minTop: 0.002,
  },
  {
    title: "Throughput",
    series: [
      { key: "appendBytesPerS", label: "Appended" },
      { key: "readBytesPerS", label: "Read" },
    ],
    format: (rate) => `${formatBytes(Math.round(rate))}/s`,
    minTop: 1024,
    unitBase: 1024,
  },
];

/**
 * Create the card with all charts.
 * @param {{hasGateway: boolean}} options Whether a gateway serves the console. Nodes do not see a gateway's readers.
 * @returns {ReturnType<typeof lineChart>}
 */
export function trafficCharts({ hasGateway }) {
  const readers = {
    title: "Live readers",
    series: [
      { key: "readers", label: "On nodes" },
      ...(hasGateway ? [{ key: "gatewayReaders", label: "On this gateway" }] : []),
    ],
    format: formatNumber,
    minTop: 4,
  };
  const charts = [...CHARTS, readers].map(lineChart);
  const key = h("span", { class: "chart-key muted" }, "Leader change");
  const grid = h("div", { class: "charts" }, ...charts.map((chart) => chart.element));
  return {
    element: card({ title: "Traffic", actions: [key], isFlush: true }, grid),
    setPoints(points) {
      for (const chart of charts) chart.setPoints(points);
    },
    markStale() {
      for (const chart of charts) chart.markStale();
    },
  };
}
