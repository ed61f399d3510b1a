// CORS checks that run in a browser, on a different origin from the server's. They use the unmodified npm client, then
// plain fetch for every header that a page must be able to read. Each result is posted to the page's own origin.
import { DurableStream, IdempotentProducer } from "@durable-streams/client";

const base = new URLSearchParams(location.search).get(`server`);
const url = (name) => `${base}/v1/stream/browser/${name}`;
const send = (record) => fetch(`/report`, { method: `POST`, body: JSON.stringify(record) });
const assertEqual = (actual, expected, label) => {
  if (JSON.stringify(actual) !== JSON.stringify(expected))
    throw new Error(`${label}: expected ${JSON.stringify(expected)}, received ${JSON.stringify(actual)}`);
};

// Tails a stream while another handle writes to it. Each message must arrive before the next one is written.
async function tail(name, contentType, live, messages, subscribe, unpack) {
  const writer = await DurableStream.create({ url: url(name), contentType, batching: false, warnOnHttp: false });
  const received = [];
  let arrived;
  await writer.append(messages[0]);
  const session = await new DurableStream({ url: url(name), warnOnHttp: false }).stream({ offset: `-1`, live });
  session[subscribe]((batch) => {
    received.push(...unpack(batch));
    arrived?.();
  });
  const expected = messages.flatMap((message) => (typeof message === `string` ? JSON.parse(message) : [...message]));
  const upTo = (n) =>
    messages.slice(0, n).flatMap((message) => (typeof message === `string` ? [0] : [...message])).length;
  // The last message is sent with the close request. A waiting reader must receive both it and the end of the stream.
  for (let n = 1; n <= messages.length; n++) {
    while (received.length < upTo(n)) await new Promise((resolve) => (arrived = resolve));
    if (n < messages.length - 1) await writer.append(messages[n]);
    else if (n < messages.length) await writer.close({ body: messages[n] });
  }
  await session.closed;
  assertEqual(received, expected, `tailed data`);
  assertEqual(session.streamClosed, true, `streamClosed`);
}

const json = [1, 2, 3, 4].map((n) => JSON.stringify({ n, text: `zwölf\n☂` }));
const binary = [1, 2, 3, 4].map((n) => Uint8Array.of(n, 0, 10, 13, 128, 255));
const items = (batch) => batch.items;
const bytes = (batch) => [...batch.data];

// Checks one response header. A header that CORS does not expose reads as null.
async function checkHeader(name, path, init, test) {
  // Bypass the browser's cache, which would serve a HEAD request from the response to an earlier GET.
  const response = await fetch(path, { ...init, cache: `no-store` });
  const value = response.headers.get(name);
  await response.body?.cancel();
  if (value === null || !test(value))
    throw new Error(`${init?.method ?? `GET`} ${path} returned ${response.status}, ${name}: ${value}`);
}
const post = (headers, body) => ({ method: `POST`, headers: { "content-type": `text/plain`, ...headers }, body });
const producer = (epoch, seq) => ({ "producer-id": `p`, "producer-epoch": `${epoch}`, "producer-seq": `${seq}` });
const isOffset = (value) => /^\d{16}_\d{16}$/.test(value);
const equals = (expected) => (value) => value.toLowerCase() === expected;
const isNonEmpty = (value) => value !== ``;
const put = (headers) => ({ method: `PUT`, headers: { "content-type": `text/plain`, ...headers } });

const checks = {
  "create, append, read": async () => {
    const stream = await DurableStream.create({
      url: url(`basic`),
      contentType: `application/json`,
      ttlSeconds: 600,
      warnOnHttp: false,
    });
    await stream.append(`{"n":1}`);
    const errors = [];
    const writer = new IdempotentProducer(stream, `p`, { lingerMs: 0, onError: (error) => errors.push(String(error)) });
    writer.append(`{"n":2}`);
    await writer.flush();
    assertEqual(errors, [], `producer errors`);
    assertEqual(
      await (await stream.stream({ offset: `-1`, live: false })).json(),
      [{ n: 1 }, { n: 2 }],
      `stream content`,
    );
    assertEqual((await stream.head()).contentType, `application/json`, `content type`);
    await stream.delete();
    assertEqual((await stream.head()).exists, false, `exists`);
  },
  "tail JSON by SSE": () => tail(`sse-json`, `application/json`, `sse`, json, `subscribeJson`, items),
  "tail bytes by SSE": () => tail(`sse-bytes`, `application/octet-stream`, `sse`, binary, `subscribeBytes`, bytes),
  "tail JSON by long-poll": () => tail(`poll-json`, `application/json`, `long-poll`, json, `subscribeJson`, items),
  "tail bytes by long-poll": () =>
    tail(`poll-bytes`, `application/octet-stream`, `long-poll`, binary, `subscribeBytes`, bytes),
  fork: async () => {
    await checkHeader(
      `location`,
      url(`fork`),
      put({ "stream-forked-from": `/v1/stream/browser/sse-json`, "content-type": `application/json` }),
      isNonEmpty,
    );
    const fork = await new DurableStream({ url: url(`fork`), warnOnHttp: false }).stream({ offset: `-1`, live: false });
    assertEqual(
      await fork.json(),
      json.map((message) => JSON.parse(message)),
      `fork content`,
    );
  },
  "conditional read": async () => {
    const { headers } = await fetch(url(`sse-json`));
    const revalidated = await fetch(url(`sse-json`), {
      headers: { "if-none-match": headers.get(`etag`) },
      cache: `no-store`,
    });
    assertEqual(revalidated.status, 304, `status`);
  },
};

// The header checks share one stream, so their order matters.
const headersUrl = url(`headers`);
const headerChecks = [
  [`location`, headersUrl, put({ "stream-ttl": `600` }), isNonEmpty],
  [`stream-next-offset`, headersUrl, post({ "stream-seq": `a`, authorization: `Bearer x` }, `x`), isOffset],
  [`stream-next-offset`, headersUrl, undefined, isOffset],
  [`stream-up-to-date`, headersUrl, undefined, equals(`true`)],
  [`etag`, headersUrl, undefined, isNonEmpty],
  [`stream-cursor`, `${headersUrl}?offset=-1&live=long-poll`, undefined, isNonEmpty],
  [`stream-ttl`, headersUrl, { method: `HEAD` }, equals(`600`)],
  [`producer-epoch`, headersUrl, post(producer(0, 0), `x`), equals(`0`)],
  [`producer-seq`, headersUrl, post(producer(0, 1), `x`), equals(`1`)],
  [`producer-expected-seq`, headersUrl, post(producer(0, 9), `x`), equals(`2`)],
  [`producer-received-seq`, headersUrl, post(producer(0, 9), `x`), equals(`9`)],
  [`stream-expires-at`, `${headersUrl}-expires`, put({ "stream-expires-at": `2099-01-01T00:00:00Z` }), () => true],
  [`stream-expires-at`, `${headersUrl}-expires`, { method: `HEAD` }, isNonEmpty],
  [`stream-closed`, headersUrl, post({ "stream-closed": `true` }), equals(`true`)],
  [`stream-closed`, headersUrl, undefined, equals(`true`)],
  [`stream-sse-data-encoding`, `${url(`sse-bytes`)}?offset=-1&live=sse`, undefined, equals(`base64`)],
];
headerChecks.forEach(([name, path, init, test], n) => {
  if (name === `stream-expires-at` && init.method === `PUT`)
    checks[`create an expiring stream`] = () => fetch(path, init);
  else checks[`header ${name} (${n + 1}: ${init?.method ?? `GET`})`] = () => checkHeader(name, path, init, test);
});

window.addEventListener(`unhandledrejection`, (event) =>
  send({ name: `unhandled rejection`, error: String(event.reason) }),
);
for (const [name, check] of Object.entries(checks)) {
  const error = await Promise.race([
    Promise.resolve()
      .then(check)
      .then(
        () => null,
        (thrown) => String(thrown?.message ?? thrown),
      ),
    new Promise((resolve) => setTimeout(() => resolve(`timed out after 10 s`), 10_000)),
  ]);
  await send({ name, error });
}
await send({ done: true, count: Object.keys(checks).length });
