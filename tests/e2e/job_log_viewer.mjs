// Open a finished job as a page does, and print what it shows. Arguments: the stream root, a token and the path.
import { connect, getJob } from "durable-streams-cluster";

const [url, token, path] = process.argv.slice(2);
let fetchedBytes = 0;

async function countingFetch(input, init) {
  const response = await fetch(input, init);
  if (init.method === "GET") fetchedBytes += (await response.clone().arrayBuffer()).byteLength;
  return response;
}

const connection = connect({ url, token: () => token, fetch: countingFetch });
const { value: update } = await connection.followLog(path).next();
const result = { status: update.status, text: update.text, fetchedBytes };
result.earlier = (await connection.readLog(path, update.earlier, { lines: 2000 })).text;
const { value: streams } = await connection.followNewest(path).next();
result.job = getJob(streams[0]);
result.wholeBytes = 0;
for await (const { data } of connection.followLog(path, { lines: Infinity })) result.wholeBytes += data.length;
console.log(JSON.stringify(result));
process.exitCode = 0;
process.stdout.write("", () => process.exit());
