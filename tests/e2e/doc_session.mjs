// The interpreter that runs the JavaScript blocks of a page. Each block is a module that sees the names of earlier ones.
//
// doc_runner.sh writes the path of each block to standard input, and waits for the file PATH.done. An exception or an
// unhandled rejection ends the process.
import { appendFileSync, readFileSync, writeFileSync } from "node:fs";
import { register } from "node:module";
import { createInterface } from "node:readline";

// As in a browser, a block can import a URL, and `fetch` resolves relative URLs against the backend on port 8000.
const loader = `export async function load(url, context, next) {
  if (!url.startsWith("http:")) return next(url, context);
  return { format: "module", source: await (await fetch(url)).text(), shortCircuit: true };
}`;
register(`data:text/javascript,${encodeURIComponent(loader)}`);
globalThis[Symbol.for("undici.globalOrigin.1")] = new URL("http://127.0.0.1:8000/");

const builtins = new Set(Object.getOwnPropertyNames(globalThis));

/** Returns code that copies the top-level names of a module to the global object. It tries every word in the source. */
function shareNames(source) {
  const words = [...new Set(source.match(/[A-Za-z_$][\w$]*/g))].filter((word) => !builtins.has(word));
  return `\n;for (const $word of ${JSON.stringify(words)}) try { globalThis[$word] = eval($word) } catch {}\n`;
}

console.log("ready for blocks");
for await (const path of createInterface({ input: process.stdin })) {
  appendFileSync(path, shareNames(readFileSync(path, "utf8")));
  // Not awaited, because a block that follows a stream never ends. The delay lets an unhandled rejection come first.
  import(path).then(() => setImmediate(() => writeFileSync(`${path}.done`, "")));
}
