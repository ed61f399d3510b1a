// The duration of leases, and the heartbeats that a backend sends before its model call starts, against a real node.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { Cluster, protectAnswer, protectChatRun } from "durable-streams-cluster/server";
import { createChatHandler as createAiSdkHandler } from "durable-streams-cluster/server/ai-sdk";
import { createChatHandler as createTanStackHandler } from "durable-streams-cluster/server/tanstack";

const [url] = process.argv.slice(2);
const cluster = new Cluster({ url });
/** Long enough for a stall of the machine, and short enough for the tests that wait for an expiry. */
const leaseSeconds = 10;
const QUESTION = { id: "q", role: "user", parts: [{ type: "text", text: "Hi", content: "Hi" }] };

const isAcquisition = ({ headers }) => headers.has("stream-lease-duration");
const isCommit = ({ headers }) => headers.has("stream-expected-offset");
const isRenewal = ({ headers }) => headers.get("stream-lease") === "renew";
const isHeartbeat = (init) => isRenewal(init) && !init.body;
const setsFinalMessage = (init) => isRenewal(init) && Boolean(init.body);
const isRead = ({ method }) => method === "GET";

async function* emptyAnswer() {}

function createGate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

/** A network that holds one response until the cluster has accepted a heartbeat for the newest lease. */
class SlowNetwork {
  cluster = new Cluster({ url, fetch: (target, init) => this.#fetch(target, init) });
  /** The URL of the stream whose lease was renewed during the delay. */
  renewedUrl;
  #isSlow;
  #replacement;
  #leaseId;
  #heartbeat;

  /** `isSlow` selects a request, from the first acquisition on. `replacement` replaces its response. */
  constructor(isSlow, replacement) {
    this.#isSlow = isSlow;
    this.#replacement = replacement;
  }

  async #fetch(target, init) {
    const response = await fetch(target, init);
    const leaseId = [target, init.headers.get("producer-id"), init.headers.get("producer-epoch")].join();
    if (isAcquisition(init)) this.#leaseId = leaseId;
    if (isHeartbeat(init) && response.ok && leaseId === this.#leaseId) this.#heartbeat?.open(target);
    if (this.#heartbeat || !this.#leaseId || !this.#isSlow(init)) return response;
    this.#heartbeat = createGate();
    this.renewedUrl = await this.#heartbeat.opened;
    return this.#replacement ?? response;
  }
}

function post(handler, path) {
  const body = JSON.stringify({ id: "c", messages: [QUESTION], lastResponseId: "" });
  const headers = { "content-type": "application/json" };
  return handler(new Request(`http://app/api/chat${path}`, { method: "POST", headers, body }));
}

/** Send a question, and wait for the end of its answer. */
async function ask(createHandler, path, network) {
  const user = crypto.randomUUID();
  const errors = [];
  const handler = createHandler({
    cluster: network.cluster,
    authenticate: () => user,
    generate: emptyAnswer,
    leaseSeconds,
    onError: (error) => errors.push(error),
  });
  const response = await post(handler, path);
  await response.text();
  await handler.close();
  return { ok: response.ok, errors };
}

async function waitForText(streamUrl, text) {
  let offset = "-1";
  for (;;) {
    const page = await cluster.request("GET", streamUrl, { query: { offset, live: "long-poll" } });
    if ((await page.text()).includes(text)) return;
    offset = page.headers.get("stream-next-offset");
  }
}

const HANDLERS = {
  "AI SDK": {
    createHandler: createAiSdkHandler,
    path: "",
    steps: { acquisition: isAcquisition, commit: isCommit },
    finalText: "interrupted",
  },
  "TanStack AI": {
    createHandler: createTanStackHandler,
    path: "/c",
    steps: { acquisition: isAcquisition, commit: isCommit, read: isRead, "final message": setsFinalMessage },
    finalText: "ended",
  },
};

describe("writer leases", { concurrency: true, timeout: 120_000 }, () => {
  for (const [name, { createHandler, path, steps, finalText }] of Object.entries(HANDLERS)) {
    for (const [step, isSlow] of Object.entries(steps)) {
      it(`${name} renews the lease during a slow ${step}`, async () => {
        const network = new SlowNetwork(isSlow);
        assert.deepEqual(await ask(createHandler, path, network), { ok: true, errors: [] });
        assert.ok(network.renewedUrl);
      });
    }

    it(`${name} lets the lease expire after a failed commit`, async () => {
      const unavailable = new Response(null, { status: 503, headers: { "retry-after": "3600" } });
      const network = new SlowNetwork(isCommit, unavailable);
      assert.equal((await ask(createHandler, path, network)).ok, false);
      await waitForText(network.renewedUrl, finalText);
    });
  }

  it("TanStack AI renews the lease of a slow stop", async () => {
    const user = crypto.randomUUID();
    const model = createGate();
    const options = { authenticate: () => user, generate: () => model.opened, leaseSeconds };
    const writer = createTanStackHandler({ ...options, cluster });
    const { responseId } = await (await post(writer, "/c")).json();
    const network = new SlowNetwork(isRead);
    const stopper = createTanStackHandler({ ...options, cluster: network.cluster });
    assert.equal((await post(stopper, `/c/stop/${responseId}`)).status, 204);
    assert.ok(network.renewedUrl);
    model.open(emptyAnswer());
    await writer.close();
  });

  for (const [step, isSlow] of Object.entries({ acquisition: isAcquisition, read: isRead })) {
    it(`protectChatRun renews the lease during a slow ${step}, and lets it expire if the run is unused`, async () => {
      const network = new SlowNetwork(isSlow);
      const messages = [{ ...QUESTION, id: "earlier" }, QUESTION];
      await protectChatRun(network.cluster, crypto.randomUUID(), emptyAnswer, { messages, leaseSeconds });
      await waitForText(network.renewedUrl, "RUN_ERROR");
    });
  }
});

describe("lease durations", { concurrency: true, timeout: 120_000 }, () => {
  /** Return a cluster that records the durations of the leases that it requests for answers and for recovery jobs. */
  function recordDurations() {
    const answerSeconds = new Set();
    const jobSeconds = [];
    function send(target, init) {
      if (isAcquisition(init)) {
        const seconds = Number(init.headers.get("stream-lease-duration"));
        if (String(target).includes("/answer-jobs/")) jobSeconds.push(seconds);
        else answerSeconds.add(seconds);
      }
      return fetch(target, init);
    }
    return { cluster: new Cluster({ url, fetch: send }), answerSeconds, jobSeconds };
  }

  function handlerOptions(cluster) {
    return { cluster, prefix: crypto.randomUUID(), authenticate: () => "ann", generate: emptyAnswer };
  }

  for (const [name, protect] of Object.entries({ protectAnswer, protectChatRun })) {
    it(`${name} takes a lease of 30 seconds by default`, async () => {
      const { cluster, answerSeconds } = recordDurations();
      await protect(cluster, crypto.randomUUID(), emptyAnswer);
      assert.deepEqual([...answerSeconds], [30]);
    });
  }

  for (const [name, { createHandler, path }] of Object.entries(HANDLERS)) {
    it(`${name} takes a lease of 30 seconds by default`, async () => {
      const { cluster, answerSeconds } = recordDurations();
      const handler = createHandler(handlerOptions(cluster));
      await (await post(handler, path)).text();
      await handler.close();
      assert.deepEqual([...answerSeconds], [30]);
    });
  }

  for (const [leaseSeconds, expectedSeconds] of [
    [undefined, 33],
    // An application may pass an environment variable without converting it.
    ["60", 63],
    // The cluster accepts no longer lease.
    [3600, 3600],
  ]) {
    it(`a recovery job takes a lease of ${expectedSeconds} seconds if leaseSeconds is ${leaseSeconds}`, async (t) => {
      const { cluster, jobSeconds } = recordDurations();
      const handler = createAiSdkHandler({ ...handlerOptions(cluster), leaseSeconds });
      t.after(() => handler.close());
      await handler.recover();
      await (await post(handler, "")).text();
      assert.equal(jobSeconds[0], expectedSeconds);
    });
  }
});
