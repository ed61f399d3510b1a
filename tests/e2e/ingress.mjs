// Opens 20 concurrent live reads in one page. This needs HTTP/2, because browsers limit HTTP/1.1 to 6 connections per
// host.
const params = new URLSearchParams(location.search);
const server = params.get("server");
const COUNT = 20;

const report = (body) => fetch("/report", { method: "POST", body: JSON.stringify(body) });
const nextData = (source) =>
  new Promise((resolve) => source.addEventListener("data", (event) => resolve(event.data), { once: true }));
const timeout = (seconds) =>
  new Promise((_, reject) => setTimeout(() => reject(new Error(`timed out after ${seconds} s`)), seconds * 1000));

const check = async (name, work) => {
  try {
    await Promise.race([work(), timeout(60)]);
    await report({ name, error: null });
  } catch (error) {
    await report({ name, error: String(error) });
  }
};

const urls = Array.from({ length: COUNT }, (_, number) => `${server}/v1/stream/ingress/${number}`);
const headers = { "content-type": "text/plain" };
let sources = [];

await check("creates 20 streams", async () => {
  for (const url of urls) {
    const response = await fetch(url, { method: "PUT", headers });
    if (response.status !== 201) throw new Error(`${response.status}`);
  }
});
await check("delivers an append to each of 20 concurrent live reads", async () => {
  sources = urls.map((url) => new EventSource(`${url}?offset=-1&live=sse`));
  await Promise.all(
    sources.map((source) => new Promise((resolve) => source.addEventListener("control", resolve, { once: true }))),
  );
  const pending = sources.map(nextData);
  for (const [number, url] of urls.entries()) {
    const response = await fetch(url, { method: "POST", headers, body: `message ${number}` });
    if (response.status !== 204) throw new Error(`${response.status}`);
  }
  const received = await Promise.all(pending);
  const mismatches = received.filter((text, number) => text !== `message ${number}`);
  if (mismatches.length) throw new Error(JSON.stringify(mismatches));
  if (sources.some((source) => source.readyState !== EventSource.OPEN)) throw new Error("a live read was disconnected");
});
for (const source of sources) source.close();
await report({ done: true, count: 2 });
