// The framing of Yjs updates, and the division of an update that is too large for one request.

import * as Y from "yjs";

/** @typedef {Y.Item | Y.GC} Struct */

/**
 * Return the body of a request: each update with its length as a prefix.
 * @param {Uint8Array[]} updates
 */
export function frameUpdates(updates) {
  return concat(updates.flatMap((update) => [encodeVarint(update.length), update]));
}

/**
 * Divide framed updates into parts. Each part ends with the update that reaches `minBytes`, or with the page.
 * @param {Uint8Array} page
 * @param {number} minBytes
 */
export function* splitPage(page, minBytes) {
  let start = 0;
  let end = 0;
  while (end < page.length) {
    end = findFrameEnd(page, end);
    if (end - start >= minBytes || end === page.length) {
      yield page.subarray(start, end);
      start = end;
    }
  }
}

/**
 * Return the end of the framed update at a position, or the end of the page if the update is truncated.
 * @param {Uint8Array} page
 * @param {number} position
 */
function findFrameEnd(page, position) {
  let length = 0;
  for (let weight = 1; position < page.length && weight < 2 ** 53; weight *= 128) {
    const byte = page[position++];
    length += (byte % 128) * weight;
    if (byte < 128) return Math.min(position + length, page.length);
  }
  return page.length;
}

/**
 * Divide an update into parts of about `maxBytes`. A single value, such as an image, cannot be divided.
 *
 * An editor may delete content that looks incomplete, so it must not see half of an update. Yjs applies a client's
 * changes only in order. The last part therefore has the first change of each client, and all deletions. The other
 * parts have no effect until it arrives.
 * @param {Uint8Array} update An update without gaps, as in a document's `update` event.
 * @param {number} maxBytes
 * @returns {Uint8Array[]}
 */
export function splitUpdate(update, maxBytes) {
  /** @type {Struct[]} */
  const firstStructs = [];
  /** @type {Struct[][]} */
  const parts = [];
  let partBytes = Infinity;
  for (let struct of /** @type {Struct[]} */ (Y.decodeUpdate(update).structs)) {
    if (struct.id.client !== firstStructs.at(-1)?.id.client) {
      firstStructs.push(struct);
      const rest = splitStruct(struct, 1);
      if (!rest) continue;
      struct = rest;
    }
    for (const [piece, bytes] of splitToFit(struct, maxBytes)) {
      if (partBytes + bytes > maxBytes) {
        parts.push([]);
        partBytes = 0;
      }
      parts[parts.length - 1].push(piece);
      partBytes += bytes;
    }
  }
  const deletions = Y.diffUpdate(update, Y.encodeStateVector(Y.parseUpdateMeta(update).to));
  return [...parts.map(encodeUpdate), Y.mergeUpdates([encodeUpdate(firstStructs), deletions])];
}

/**
 * Halve a struct until its pieces fit, and yield each piece with its size.
 * @param {Struct} struct
 * @param {number} maxBytes
 * @returns {Generator<[Struct, number]>}
 */
function* splitToFit(struct, maxBytes) {
  const bytes = encodeStruct(struct).length;
  const rest = bytes > maxBytes ? splitStruct(struct, Math.ceil(struct.length / 2)) : undefined;
  if (rest) {
    yield* splitToFit(struct, maxBytes);
    yield* splitToFit(rest, maxBytes);
  } else {
    yield [struct, bytes];
  }
}

/**
 * Shorten a run of characters or values to `length`, and return the rest, or undefined if there is none.
 * @param {Struct} struct
 * @param {number} length
 */
function splitStruct(struct, length) {
  if (!(struct instanceof Y.Item)) return undefined;
  const { content, id } = struct;
  // Yjs would replace both halves of a surrogate pair.
  if (content instanceof Y.ContentString && /[\ud800-\udbff]/.test(content.str[length - 1])) length++;
  if (length >= struct.length) return undefined;
  struct.length = length;
  const restId = Y.createID(id.client, id.clock + length);
  return new Y.Item(
    restId,
    null,
    struct.lastId,
    null,
    struct.rightOrigin,
    null,
    struct.parentSub,
    content.splice(length),
  );
}

/**
 * Return an update without deletions, in the version 1 format.
 * @param {Struct[]} structs The structs of each client must be consecutive.
 */
function encodeUpdate(structs) {
  /** @type {Struct[][]} */
  const runs = [];
  for (const struct of structs) {
    if (struct.id.client !== runs.at(-1)?.[0].id.client) runs.push([]);
    runs[runs.length - 1].push(struct);
  }
  const encodedRuns = runs.flatMap((run) => {
    const header = [run.length, run[0].id.client, run[0].id.clock];
    return [...header.map(encodeVarint), ...run.map(encodeStruct)];
  });
  return concat([encodeVarint(runs.length), ...encodedRuns, encodeVarint(0)]);
}

/** @param {Struct} struct */
function encodeStruct(struct) {
  const encoder = new Y.UpdateEncoderV1();
  struct.write(encoder, 0);
  return encoder.toUint8Array();
}

/** @param {number} value */
function encodeVarint(value) {
  const bytes = [];
  for (; value >= 128; value = Math.floor(value / 128)) bytes.push(128 + (value % 128));
  return Uint8Array.of(...bytes, value);
}

/** @param {Uint8Array[]} chunks */
function concat(chunks) {
  const result = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let position = 0;
  for (const chunk of chunks) {
    result.set(chunk, position);
    position += chunk.length;
  }
  return result;
}
