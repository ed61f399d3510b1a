// The JavaScript counterpart of `pool_worker.py`. Usage: pool_worker.mjs URLS WAKE_STREAM OPTIONS
import { createInterface } from "node:readline";
import { Cluster, runWorkerPool } from "durable-streams-cluster/server";

const [urls, wakeStream, json] = process.argv.slice(2);
const options = JSON.parse(json);
const runs = new Map();
const stop = new AbortController();
const report = (event, work = {}) => console.log(JSON.stringify({ event, ...work }));
const describe = ({ path, attempt, generation }) => ({ path, attempt, generation });

const { setTimeout } = globalThis;
globalThis.setTimeout = (callback, ms, ...rest) =>
  setTimeout(callback, ms === 60_000 ? 1000 * options.min_late_wait_s : ms, ...rest);

function start(work) {
  runs.set(work.path, Promise.withResolvers());
  report("start", describe(work));
  return runs.get(work.path).promise;
}

const handlers = {
  // Like the streams of the AI SDKs, it ends without an error at an abort.
  cooperative(work) {
    work.signal.addEventListener("abort", () => {
      report("end", describe(work));
      runs.get(work.path).resolve();
    });
    return start(work);
  },
  stubborn(work) {
    setTimeout(() => report("late"), 1000 * options.timeout_s + 300);
    return start(work);
  },
  plain(work) {
    report("start", describe(work));
    report("end", describe(work));
  },
  async *generator(work) {
    yield start(work);
  },
  wrapped_generator: (work) => handlers.generator(work),
};

createInterface({ input: process.stdin }).on("line", (line) => {
  const [command, path] = line.split(" ");
  if (command === "finish") runs.get(path).resolve();
  if (command === "cancel") runs.get(path).reject(AbortSignal.abort().reason);
  if (command === "stop") {
    stop.abort();
    report("draining");
  }
});

report("ready");
try {
  await runWorkerPool(new Cluster({ url: urls.split(",") }), wakeStream, handlers[options.handler], {
    concurrency: options.concurrency,
    maxAttempts: options.max_attempts,
    delayMs: 10,
    timeoutMs: 1000 * options.timeout_s,
    drainTimeoutMs: 1000 * options.drain_s,
    signal: stop.signal,
    onWarning: (message, { error }) => report(`warning: ${message}: ${error}`),
  });
  report("stopped");
} catch (error) {
  if (!(error instanceof TypeError)) throw error;
  report("refused");
}
