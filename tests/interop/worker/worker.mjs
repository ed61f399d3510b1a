// A worker that prints each message and does what it says. Usage: worker.mjs URL SIGNING_KEY SUBSCRIPTION
import { Cluster, runWorker } from "durable-streams-cluster/server";

const [url, signingKey, subscription] = process.argv.slice(2);
const cluster = new Cluster({ url, signingKey });
const stop = new AbortController();

async function handle(work) {
  const text = new TextDecoder().decode(work.data);
  console.log(text);
  if (text.includes("poison")) throw new RangeError("a secret\n\ud800");
  if (text.includes("crash")) process.kill(process.pid, "SIGKILL");
  if (text.startsWith('{"kill"')) process.kill(work.json().kill, "SIGKILL");
  if (text.includes("stop")) stop.abort();
}

await runWorker(cluster, subscription, handle, { maxAttempts: 2, delayMs: 10, signal: stop.signal, onWarning() {} });
