/** Arithmetic on latency histograms. */

/**
 * @typedef {object} Histogram
 * @property {number[]} bounds Inclusive upper bounds of the buckets in seconds, ascending.
 * @property {number[]} counts Observations per bucket, not cumulative. The extra last bucket has no upper bound.
 */

/**
 * Return the observations that one process recorded between two samples.
 * @param {Histogram} later
 * @param {Histogram} earlier
 * @returns {Histogram}
 */
export function subtract(later, earlier) {
  return { bounds: later.bounds, counts: later.counts.map((count, index) => count - earlier.counts[index]) };
}

/**
 * Estimate a quantile of several histograms together, by linear interpolation within a bucket.
 *
 * The bounds may differ, as they can during a rolling upgrade. As in Prometheus, a quantile above the highest bound is
 * reported as that bound.
 * @param {number} fraction Greater than 0 and at most 1, such as 0.99.
 * @param {Histogram[]} histograms
 * @returns {number | null} Seconds, or null if there is no observation.
 */
export function quantile(fraction, histograms) {
  const rank = fraction * sum(histograms.flatMap(({ counts }) => counts));
  if (rank === 0) return null;
  const bounds = [...new Set(histograms.flatMap(({ bounds }) => bounds))].sort((a, b) => a - b);
  let lower = 0;
  let countAtLower = 0;
  for (const upper of bounds) {
    const countAtUpper = sum(histograms.map((histogram) => countUpTo(upper, histogram)));
    if (countAtUpper >= rank) return lower + ((upper - lower) * (rank - countAtLower)) / (countAtUpper - countAtLower);
    lower = upper;
    countAtLower = countAtUpper;
  }
  return lower;
}

/**
 * Add up numbers.
 * @param {number[]} values
 */
export function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}

function countUpTo(limit, { bounds, counts }) {
  return sum(counts.filter((_count, index) => bounds[index] <= limit));
}
