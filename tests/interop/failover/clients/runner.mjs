// Runs a writer and a live reader for each stream that the test names. The messages are the numbers 0, 1, 2, ...
//
// Each line of standard input is a JSON command, and each is answered with a line "status JSON":
//   {"open": {NAME: {"write_url": URL, "read_url": URL}}}   Start the writers and readers.
//   {"limit": COUNT}                                         Let each writer send up to COUNT messages in total.
//   {"finish": [NAME]}                                       End these writers' messages.
//   {}                                                       Only report the status.
// `Status` in workload.py describes the response.
import { subscribe } from "node:diagnostics_channel";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const MESSAGE_INTERVAL_MS = 200;

let limit = 0;
let requestCount = 0;
const unansweredRequests = new Map(); // From a request to its number, oldest first.

// These channels observe the requests of `fetch` without changing them.
subscribe("undici:request:create", ({ request }) => {
  if (request.method === "POST") unansweredRequests.set(request, requestCount++);
});
subscribe("undici:request:headers", ({ request }) => unansweredRequests.delete(request));
subscribe("undici:request:error", ({ request }) => unansweredRequests.delete(request));

// Without this handler, Node.js would exit. A rejection cannot be attributed to a stream, so all sessions report it.
const unhandledRejections = [];
process.on("unhandledRejection", (error) => unhandledRejections.push(describe(error)));

function describe(error) {
  const reason = error?.json?.error?.code ?? String(error?.message ?? error).split("\n")[0];
  return error?.status ? `${error.status} ${reason}` : reason;
}

class Session {
  sent = 0;
  received = [];
  writerErrors = [];
  readerErrors = [];
  isFinishing = false;
  isWriterDone = false;

  constructor(client, writeUrl, readUrl) {
    this.path = new URL(writeUrl).pathname;
    const onWriterError = (error) => this.writerErrors.push(describe(error));
    const onReaderError = (error) => this.readerErrors.push(describe(error));
    client
      .write(writeUrl, this.messages(client.intervalMs ?? MESSAGE_INTERVAL_MS), onWriterError)
      .catch(onWriterError)
      .finally(() => (this.isWriterDone = true));
    client.read(readUrl, (message) => this.received.push(message), onReaderError).catch(onReaderError);
  }

  async *messages(intervalMs) {
    while (!this.isFinishing) {
      if (this.sent < limit) yield this.sent++;
      await sleep(intervalMs);
    }
  }

  status() {
    const oldest = [...unansweredRequests].find(([request]) => request.path === this.path);
    return {
      sent: this.sent,
      received: this.received,
      oldest_write_in_flight: oldest?.[1] ?? null,
      is_writer_done: this.isWriterDone,
      writer_errors: this.writerErrors,
      reader_errors: this.readerErrors,
      unhandled_rejections: unhandledRejections,
    };
  }
}

/**
 * Serve the test's commands until standard input ends.
 *
 * `client.write(url, messages, onError)` writes an async iterable of numbers, and resolves when all are stored.
 * `client.read(url, onMessage, onError)` follows the stream from its start. Both can also fail by rejecting.
 * `client.intervalMs`, which is optional, is the time between two messages.
 */
export async function run(client) {
  const sessions = new Map();
  console.log("ready for commands");
  for await (const line of createInterface({ input: process.stdin })) {
    const command = JSON.parse(line);
    for (const [name, urls] of Object.entries(command.open ?? {})) {
      sessions.set(name, new Session(client, urls.write_url, urls.read_url));
    }
    limit = command.limit ?? limit;
    for (const name of command.finish ?? []) sessions.get(name).isFinishing = true;
    const statuses = [...sessions].map(([name, session]) => [name, session.status()]);
    console.log(`status ${JSON.stringify(Object.fromEntries(statuses))}`);
  }
  process.exit(0);
}
