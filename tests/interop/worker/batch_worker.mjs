// The JavaScript counterpart of `batch_worker.py`. Usage: batch_worker.mjs URL SUBSCRIPTION OPTIONS
import { Cluster, runWorker } from "durable-streams-cluster/server";

const [url, subscription, json] = process.argv.slice(2);
const options = JSON.parse(json);
let callCount = 0;

async function handle(work) {
  const batch = options.committed ? work.after(options.committed) : work;
  const messages = options.is_json ? batch.json() : batch.messages().map((data) => new TextDecoder().decode(data));
  const kills = options.is_killing && messages.includes("kill");
  const failed = callCount++ < options.failing_calls || messages.includes("raise") || kills;
  const report = { messages, position: work.position, attempt: work.attempt, failed };
  await new Promise((resolve) => process.stdout.write(`${JSON.stringify(report)}\n`, resolve));
  if (kills) process.kill(process.pid, "SIGKILL");
  if (failed) throw new Error("bad batch");
}

await runWorker(new Cluster({ url }), subscription, handle, {
  batchSize: options.batch_size,
  concurrency: options.concurrency,
  maxAttempts: options.max_attempts,
  delayMs: 10,
  onWarning() {},
});
