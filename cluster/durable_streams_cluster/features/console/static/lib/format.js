/** Formatting of quantities and times. Times are Unix milliseconds or RFC 3339 strings. */

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
/** @type {[name: string, durationMs: number][]} */
const DURATION_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1000],
];
const COUNT = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const ROUNDED = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

/** Format a size, such as "1.5 MiB". */
export function formatBytes(bytes) {
  const exponent = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), BYTE_UNITS.length - 1);
  return `${COUNT.format(bytes / 1024 ** exponent)} ${BYTE_UNITS[exponent]}`;
}

/** Format a number, such as "12,345". */
export function formatCount(count) {
  return COUNT.format(count);
}

/** Format a duration with at most two units, such as "2.5 ms", "12 s" or "3 h 20 min". */
export function formatDuration(durationMs) {
  if (durationMs < 1000) return `${ROUNDED.format(durationMs)} ms`;
  if (durationMs < 60_000) return `${COUNT.format(durationMs / 1000)} s`;
  const index = DURATION_UNITS.findIndex(([, unitMs]) => durationMs >= unitMs);
  const [[major, majorMs], [minor, minorMs]] = DURATION_UNITS.slice(index);
  const remainder = Math.floor((durationMs % majorMs) / minorMs);
  return `${formatCount(Math.floor(durationMs / majorMs))} ${major}${remainder ? ` ${remainder} ${minor}` : ""}`;
}

/** Format a time in the user's locale and time zone. */
export function formatTime(time) {
  return TIME.format(new Date(time));
}

/** Format a time in the user's time zone with milliseconds, such as "2030-01-31 14:05:09.120". */
export function formatPreciseTime(time) {
  const date = new Date(time);
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, -1).replace("T", " ");
}

/** Format a time relative to now, such as "5 min ago" or "in 2 h". */
export function formatRelativeTime(time) {
  const aheadMs = new Date(time).getTime() - Date.now();
  const unit = DURATION_UNITS.find(([, unitMs]) => Math.abs(aheadMs) >= unitMs);
  if (!unit) return "just now";
  const distance = `${formatCount(Math.floor(Math.abs(aheadMs) / unit[1]))} ${unit[0]}`;
  return aheadMs > 0 ? `in ${distance}` : `${distance} ago`;
}
