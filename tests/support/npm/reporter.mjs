// A node:test reporter that prints one line for each passed case, and the error of each failed case as soon as it ends.
import { inspect } from "node:util";

const TOTAL = /^(tests|suites|pass|fail|cancelled|skipped|todo|duration_ms) [\d.]+$/;

/** Return whether a case has run. Node.js also reports suites, skipped cases and files without cases as passed. */
function hasRun({ name, file, skip, details }) {
  const isFile = name.endsWith(".mjs") && file?.endsWith(name);
  return !skip && !isFile && details.type !== "suite";
}

function formatFailure({ name, file, line, details }, suites) {
  const error = details.error.cause ?? details.error;
  // The message of an assertion already shows the actual and the expected value.
  const description = error.code === "ERR_ASSERTION" ? error.stack : inspect(error);
  return `FAILED ${[...suites, name].join(" > ")} (${file}:${line})\n${description}\n\n`;
}

export default async function* report(events) {
  const names = [];
  for await (const { type, data } of events) {
    // Node.js reports the start of a case after those of its suites, and directly before its result.
    if (type === "test:start") names[data.nesting] = data.name;
    if (type === "test:pass" && hasRun(data)) yield `PASSED ${data.name}\n`;
    if (type === "test:fail" && data.details.error.failureType !== "subtestsFailed") {
      yield formatFailure(data, names.slice(0, data.nesting));
    }
    // An error that occurs after its case has ended is reported as a diagnostic.
    if (type === "test:diagnostic" && !TOTAL.test(data.message)) yield `${data.message}\n`;
    if (type === "test:stdout" || type === "test:stderr") yield data.message;
  }
}
