// The record of the document that a local copy came from.
//
// The record is part of the `Y.Doc`, so every store saves it together with the content. All clients derive the same
// update from the document's path and stream ID. They treat it as if the server had sent it, and need not upload it.
// The format is shared with `durable_streams_client/yjs/sources.py`.

import * as Y from "yjs";

/** The name of a root map. Its keys have the form `SERVICE/NAME#STREAM_ID`. */
const SOURCES = "durable-streams:sources";
const FNV_OFFSET_BASIS = 0x811c9dc5;
const FNV_PRIME = 0x01000193;

/**
 * Return the update that records a source. It has its own client ID, so no edit depends on it.
 * @param {string} path `SERVICE/NAME`.
 * @param {string} streamId
 */
export function encodeSource(path, streamId) {
  const source = `${path}#${streamId}`;
  const record = new Y.Doc();
  record.clientID = hash(source);
  record.getMap(SOURCES).set(source, true);
  return Y.encodeStateAsUpdate(record);
}

/**
 * Return the sources that `doc` has recorded for a path. A draft has none.
 * @param {Y.Doc} doc
 * @param {string} path `SERVICE/NAME`.
 */
export function readSources(doc, path) {
  return [...doc.getMap(SOURCES).keys()].filter((source) => source.startsWith(`${path}#`));
}

/**
 * Return the 32-bit FNV-1a hash.
 * @param {string} text
 */
function hash(text) {
  let result = FNV_OFFSET_BASIS;
  for (const byte of new TextEncoder().encode(text)) result = Math.imul(result ^ byte, FNV_PRIME);
  return result >>> 0;
}
