// Reloads the page in the middle of a stream. The npm client must resume from its saved offset, without duplicates.
import { DurableStream, stream } from "@durable-streams/client";

const base = new URLSearchParams(location.search).get("server");
const url = `${base}/v1/stream/resume/chat`;
const report = (body) => fetch("/report", { method: "POST", body: JSON.stringify(body) });

// Tails the stream until `count` messages have arrived. Progress is saved in sessionStorage, which survives a reload.
const follow = async (count) => {
  const seen = JSON.parse(sessionStorage.getItem("seen") ?? "[]");
  const session = await stream({
    url,
    offset: sessionStorage.getItem("offset") ?? "-1",
    live: "sse",
    json: true,
    warnOnHttp: false,
  });
  await new Promise((resolve) => {
    session.subscribeJson(async (batch) => {
      seen.push(...batch.items);
      sessionStorage.setItem("seen", JSON.stringify(seen));
      sessionStorage.setItem("offset", batch.offset);
      if (seen.length >= count) resolve();
    });
  });
  session.cancel();
  return seen;
};

try {
  if (sessionStorage.getItem("offset") === null) {
    const writer = await DurableStream.create({
      url,
      contentType: "application/json",
      batching: false,
      warnOnHttp: false,
    });
    for (let number = 0; number < 3; number++) await writer.append(JSON.stringify({ number }));
    await follow(3);
    await report({ name: "receives three messages", error: null });
    for (let number = 3; number < 5; number++) await writer.append(JSON.stringify({ number }));
    location.reload();
  } else {
    const numbers = (await follow(5)).map((message) => message.number);
    const isCorrect = JSON.stringify(numbers) === "[0,1,2,3,4]";
    await report({
      name: "resumes after a reload without duplicates",
      error: isCorrect ? null : JSON.stringify(numbers),
    });
    await report({ done: true, count: 2 });
  }
} catch (error) {
  await report({ name: "uncaught error", error: String(error) });
  await report({ done: true, count: 2 });
}
