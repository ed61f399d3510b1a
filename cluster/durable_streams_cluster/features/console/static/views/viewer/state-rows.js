/** Materialization of Durable State events into rows, with the same rules as the server's `view=state`. */

import { parseExactly, splitArray } from "./json.js";
import { decode } from "./rows.js";

const OPERATIONS = new Set(["insert", "update", "upsert", "delete"]);
const MAX_ROWS = 100_000;
const MAX_CHARS = 16 * 1024 * 1024;

/** Return whether a page of a JSON stream has a change event. */
export function hasChangeEvents({ bytes }) {
  // Detection runs on every page of every JSON stream, so it parses only those that may have one.
  if (!new TextDecoder().decode(bytes).includes('"operation"')) return false;
  for (const [start, end] of splitArray(bytes)) {
    if (isChangeEvent(JSON.parse(decode({ bytes, start, end })))) return true;
  }
  return false;
}

/** The current rows of a state stream. It is a model for `follow`. */
export class StateRows {
  /**
   * The rows by type and key. A row holds the JSON text of each field. Maps keep a name such as `__proto__` harmless.
   *
   * @type {Map<string, Map<string, Map<string, string>>>}
   */
  types = new Map();
  /** @type {?import("./reader.js").Page} */
  lastPage = null;
  /** The rows whose value is not an object. The table shows such a value as one field, which is never merged. */
  #nonObjectRows = new WeakSet();
  #rowCount = 0;
  #chars = 0;
  #reader;
  #onChange;

  constructor(reader, onChange) {
    this.#reader = reader;
    this.#onChange = onChange;
  }

  /** Replace the rows with the server's current ones. */
  async load(signal) {
    const page = await this.#reader.readState(signal);
    this.#clear();
    this.append(page);
  }

  /** Apply the events of a page, and skip its other messages. Throw a RangeError if the rows become too large. */
  append(page) {
    const { bytes } = page;
    const isNew = page.nextOffset !== this.lastPage?.nextOffset;
    for (const [start, end] of splitArray(bytes)) {
      const event = parseExactly(decode({ bytes, start, end }));
      if (isChangeEvent(event)) this.#apply(event);
      else if (event?.headers?.control === "reset") this.#clear();
    }
    if (this.#rowCount > MAX_ROWS || this.#chars > MAX_CHARS) {
      this.#clear();
      throw new RangeError("The table exceeds 100,000 rows or 16 MiB. Use the JSON view to read the events.");
    }
    this.lastPage = page;
    if (isNew) this.#onChange();
  }

  #apply({ type, key, value, headers }) {
    const rows = this.types.get(type) ?? new Map();
    const existing = rows.get(key);
    if (existing) this.#account(-1, type, key, existing);
    if (headers.operation === "delete") {
      rows.delete(key);
    } else {
      const isMerge = existing && isObject(value) && !this.#nonObjectRows.has(existing);
      const fields = isMerge ? existing : new Map();
      if (!isObject(value)) this.#nonObjectRows.add(fields);
      for (const [name, field] of Object.entries(isObject(value) ? value : { value: value ?? null })) {
        fields.set(name, JSON.stringify(field));
      }
      rows.set(key, fields);
      this.#account(1, type, key, fields);
    }
    if (rows.size) this.types.set(type, rows);
    else this.types.delete(type);
  }

  #account(sign, type, key, fields) {
    let chars = type.length + key.length;
    for (const [name, json] of fields) chars += name.length + json.length;
    this.#rowCount += sign;
    this.#chars += sign * chars;
  }

  #clear() {
    this.types.clear();
    this.lastPage = null;
    this.#rowCount = 0;
    this.#chars = 0;
  }
}

function isObject(value) {
  return typeof value === "object" && value !== null && !Array.isArray(value) && !JSON.isRawJSON?.(value);
}

function isChangeEvent(event) {
  const isName = (name) => typeof name === "string" && name !== "";
  return OPERATIONS.has(event?.headers?.operation) && isName(event.type) && isName(event.key);
}
