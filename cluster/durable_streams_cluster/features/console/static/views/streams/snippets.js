/** Commands and programs that operate on a stream. They read the token from the environment and never contain it. */

import { codeBlock } from "../../components/copy.js";
import { tabs } from "../../components/tabs.js";
import { apiUrl, streamPath } from "../../lib/api.js";
import { h, replace } from "../../lib/dom.js";
import { session } from "../../lib/session.js";
import { classifyContent } from "./content-types.js";

const TOKEN_VARIABLE = "DURABLE_STREAMS_TOKEN";
const CA_VARIABLES = { curl: "CURL_CA_BUNDLE", python: "SSL_CERT_FILE" };
const TAIL_COUNT = 10;
const SAMPLE_JSON = '{"text": "hello"}';

/** @typedef {"create" | "append" | "read" | "follow" | "fork" | "close" | "delete"} Operation */

function quoteShell(text) {
  return `'${text.replaceAll("'", "'\\''")}'`;
}

/** Return a Python string literal. Invisible characters are escaped, so that they cannot disguise the code. */
function quotePython(text) {
  const escapeChar = (char) => `\\U${char.codePointAt(0).toString(16).padStart(8, "0")}`;
  return JSON.stringify(text).replace(/(?! )[\p{C}\p{Z}]/gu, escapeChar);
}

function curlCommand(operation, stream) {
  const { path, contentType, ttlSeconds, expiresAt } = stream;
  const url = (target, query) => quoteShell(apiUrl(streamPath(target), query));
  const header = (name, value) => `-H ${quoteShell(`${name}: ${value}`)}`;
  const sample = classifyContent(contentType) === "json" ? SAMPLE_JSON : "hello";
  const lifetime = [];
  if (ttlSeconds !== undefined) lifetime.push(header("Stream-TTL", ttlSeconds));
  if (expiresAt) lifetime.push(header("Stream-Expires-At", expiresAt));
  const [target, ...options] = {
    create: [`-X PUT ${url(path)}`, header("Content-Type", contentType), ...lifetime],
    append: [`-X POST ${url(path)}`, header("Content-Type", contentType), `-d ${quoteShell(sample)}`],
    read: [url(path, { tail: TAIL_COUNT })],
    follow: [`-N ${url(path, { tail: TAIL_COUNT, live: "sse" })}`],
    fork: [`-X PUT ${url(`${path}-fork`)}`, header("Stream-Forked-From", `/${streamPath(path)}`)],
    close: [`-X POST ${url(path)}`, header("Stream-Closed", "true")],
    delete: [`-X DELETE ${url(path)}`],
  }[operation];
  if (session.isAuthEnabled) options.unshift(`-H "Authorization: Bearer $${TOKEN_VARIABLE}"`);
  return [`curl ${target}`, ...options].join(" \\\n  ");
}

function pythonStatements(operation, stream) {
  const { path, contentType, ttlSeconds, expiresAt } = stream;
  const [sample, content, iterator] = {
    json: [SAMPLE_JSON, "json()", "iter_json()"],
    text: ['"hello"', "text()", "iter_text()"],
    binary: ['b"hello"', "data", "iter_bytes()"],
  }[classifyContent(contentType)];
  const createArguments = [`content_type=${quotePython(contentType)}`];
  if (ttlSeconds !== undefined) createArguments.push(`ttl_s=${ttlSeconds}`);
  if (expiresAt) createArguments.push(`expires_at_ms=${Date.parse(expiresAt)}`);
  return {
    create: [`stream.create(${createArguments.join(", ")})`],
    append: [`stream.append(${sample})`],
    read: [`print(stream.read_all(tail=${TAIL_COUNT}).${content})`],
    follow: [`for message in stream.consume(tail=${TAIL_COUNT}).${iterator}:`, "    print(message)"],
    fork: [`stream.fork(${quotePython(`${path}-fork`)})`],
    close: ["stream.close()"],
    delete: ["stream.delete()"],
  }[operation];
}

function pythonProgram(operations, stream) {
  const token = session.isAuthEnabled ? `, token=os.environ["${TOKEN_VARIABLE}"]` : "";
  return [
    ...(session.isAuthEnabled ? ["import os", ""] : []),
    "from durable_streams_client.sync import Client",
    "",
    `with Client(${quotePython(apiUrl("v1/stream"))}${token}) as client:`,
    `    stream = client.stream(${quotePython(stream.path)})`,
    ...operations.flatMap((operation) => pythonStatements(operation, stream)).map((line) => `    ${line}`),
  ].join("\n");
}

/** Return a paragraph on what code in a language needs to run, or false if it needs nothing. */
export function setupNote(language) {
  // A page cannot find out who has issued the server's certificate.
  const notes = [
    language === "python" && "The SDK needs its http extra.",
    session.isAuthEnabled && `Set the environment variable ${TOKEN_VARIABLE} to your token.`,
    location.protocol === "https:" &&
      `If the server has its own CA, set ${CA_VARIABLES[language]} to the CA certificate, such as secure/ca.crt.`,
  ].filter(Boolean);
  return notes.length > 0 && h("p", { class: "muted" }, notes.join(" "));
}

/**
 * Return a panel that shows a sequence of operations as curl commands or as a Python program.
 * @param {{path: string, contentType: string, ttlSeconds?: number, expiresAt?: string}} stream
 * @param {Operation[]} operations
 * @returns {{element: HTMLElement, setOperations: (operations: Operation[], path: string) => void}}
 */
export function snippetPanel(stream, operations) {
  const state = { language: "curl", operations, stream };
  const output = h("div", { class: "stack" });

  function update(changes) {
    const { language, operations, stream } = Object.assign(state, changes);
    const isPython = language === "python";
    const code = isPython
      ? pythonProgram(operations, stream)
      : operations.map((operation) => curlCommand(operation, stream)).join("\n\n");
    replace(output, codeBlock(code, { label: isPython ? "Python program" : "curl command" }), setupNote(language));
  }

  const languages = tabs({
    label: "Language",
    items: [
      { id: "curl", label: "curl" },
      { id: "python", label: "Python" },
    ],
    selected: state.language,
    onSelect: (language) => update({ language }),
  });
  update({});
  return {
    element: h("div", { class: "stack snippets" }, languages, output),
    setOperations: (operations, path) => update({ operations, stream: { ...stream, path } }),
  };
}
