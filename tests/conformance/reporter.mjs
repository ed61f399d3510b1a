// Vitest's JSON reporter marks the tests under a failed hook as "skipped", so a broken run can look successful. This
// reporter records every module, suite and hook error as a failure. It writes one JSON object per line immediately, so
// that an interrupted run still reports its failures.
import { appendFileSync } from "node:fs";

const write = (record) => appendFileSync(process.env.CONFORMANCE_REPORT, `${JSON.stringify(record)}\n`);
const text = (errors) => errors.map((error) => String(error?.stack ?? error?.message ?? error)).join(`\n`);

export default class Reporter {
  onTestCaseResult(test) {
    const { state, errors } = test.result();
    write({
      kind: `test`,
      name: test.fullName,
      state,
      ms: Math.round(test.diagnostic()?.duration ?? 0),
      error: text(errors ?? []),
    });
  }

  onTestRunEnd(modules, unhandled, reason) {
    const states = {};
    const count = (state) => (states[state] = (states[state] ?? 0) + 1);
    const reportErrors = (name, errors) => errors.length > 0 && write({ kind: `error`, name, error: text(errors) });
    for (const module of modules) {
      reportErrors(module.moduleId, module.errors());
      for (const suite of module.children.allSuites()) reportErrors(suite.fullName, suite.errors());
      for (const test of module.children.allTests()) count(test.result().state);
    }
    reportErrors(`unhandled error`, unhandled);
    write({ kind: `end`, reason, modules: modules.length, states });
  }
}
