// The JavaScript counterpart of `pool_worker.py`. Usage: pool_worker.mjs URLS WAKE_STREAM CONCURRENCY MAX_ATTEMPTS
import { createInterface } from "node:readline";
import { Cluster, runWorkerPool } from "durable-streams-cluster/server";

const [urls, wakeStream, concurrency, maxAttempts] = process.argv.slice(2);
const finishers = new Map();
createInterface({ input: process.stdin }).on("line", (path) => finishers.get(path)());

function handle({ path, attempt, signal }) {
  return new Promise((resolve, reject) => {
    finishers.set(path, resolve);
    signal.addEventListener("abort", () => {
      console.log(`cancel ${path} ${attempt}`);
      reject(signal.reason);
    });
    console.log(`start ${path} ${attempt}`);
  });
}

const options = { concurrency: Number(concurrency), maxAttempts: Number(maxAttempts) };
await runWorkerPool(new Cluster({ url: urls.split(",") }), wakeStream, handle, options);
