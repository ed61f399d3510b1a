// Follow a job as a page does, and print its last state. Arguments: the stream root, a token and the path.
import { connect } from "durable-streams-cluster";

const [url, token, path] = process.argv.slice(2);
let last;
for await (const state of connect({ url, token: () => token }).followJob(path)) last = state;
console.log(last.status, last.attempt, last.messages.join(""));
process.exit();
