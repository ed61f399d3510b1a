// Usage: node large_appends.mjs BASE MEGABYTES_PER_SECOND TOTAL_MEGABYTES
// Write with the official client. Half of the load goes to streams that expire by their prefix's TTL (a new stream
// every 10 s), and half to one stream with size-based retention. Print a line of JSON every 10 s.

import { randomBytes } from "node:crypto";
import { DurableStream } from "@durable-streams/client";

const [base, rate, total] = [process.argv[2], Number(process.argv[3]), Number(process.argv[4])];
const SIZE = 100_000;
const ROTATE_MS = 10_000;
const contentType = `application/octet-stream`;
// Slices of one random buffer give varied, incompressible bodies without generating new data for each append.
const randomPool = randomBytes(SIZE * 2);
const body = (n) => randomPool.subarray((n * 7919) % SIZE, ((n * 7919) % SIZE) + SIZE);
const createStream = (path) => DurableStream.create({ url: `${base}/v1/stream/${path}`, contentType });
const latencies = [];
let sent = 0;
let failed = 0;

async function write(next) {
  const perSecond = (rate * 1e6) / 2 / SIZE;
  const started = performance.now();
  let count = 0;
  while (sent * SIZE < total * 1e6) {
    const stream = await next();
    const sentAt = performance.now();
    try {
      await stream.append(body(count));
      latencies.push(performance.now() - sentAt);
      sent += 1;
    } catch (error) {
      failed += 1;
      console.error(String(error));
    }
    count += 1;
    const due = started + (count / perSecond) * 1000;
    if (due > performance.now()) await new Promise((done) => setTimeout(done, due - performance.now()));
  }
}

let streamCount = 0;
let current;
let createdAt = -Infinity;
const nextTtlStream = async () => {
  if (performance.now() - createdAt > ROTATE_MS) {
    createdAt = performance.now();
    current = await createStream(`ttl/${streamCount++}`);
  }
  return current;
};
const retainedStream = await createStream(`size/log`);

const report = () => {
  const times = latencies.splice(0).sort((a, b) => a - b);
  if (times.length) {
    const quantile = (q) => times[Math.min(times.length - 1, Math.floor(times.length * q))];
    console.log(
      JSON.stringify({ sent_mb: (sent * SIZE) / 1e6, failed, p50_ms: quantile(0.5), p99_ms: quantile(0.99) }),
    );
  }
};
const timer = setInterval(report, 10_000);
await Promise.all([write(nextTtlStream), write(async () => retainedStream)]);
clearInterval(timer);
report();
