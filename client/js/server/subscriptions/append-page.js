// A page whose appends can be told apart, as a read with `view=batch` returns it.
import { Append, findSeparators, isJsonType } from "./appends.js";
import { parseJson } from "./requests.js";

const [LINE_FEED, OPEN_ARRAY, CLOSE_ARRAY] = new TextEncoder().encode("\n[]");
const POSITION_DIGITS = 16;

/**
 * The parts that all slices of a page share. `starts` has the index in `data` of each append, and of the end. In a JSON
 * stream, that is the index of the bracket or comma before it. `positions` has the same places in the stream.
 * @typedef {{contentType: string, isJson: boolean, offset: string, generation: string, data: Uint8Array,
 *   starts: number[], positions: number[]}} Layout
 */

/** @param {string} offset One of this server's offsets, or `-1`. */
export function parseOffset(offset) {
  const [generation, position = "0"] = offset.split("_");
  return { generation, position: Number(position) };
}

/**
 * Join ranges of messages into the body of a read.
 * @type {(ranges: Uint8Array[], isJson: boolean) => Uint8Array}
 */
export function joinMessages(ranges, isJson) {
  const gap = Number(isJson);
  const size = ranges.reduce((sum, range) => sum + range.length + gap, gap);
  const body = new Uint8Array(Math.max(size, 2 * gap));
  let start = gap;
  for (const range of ranges) {
    body.set(range, start);
    start += range.length + gap;
    if (isJson) body[start - 1] = ",".charCodeAt(0);
  }
  if (isJson) {
    body[0] = OPEN_ARRAY;
    body[body.length - 1] = CLOSE_ARRAY;
  }
  return body;
}

/** Consecutive appends. Their offsets are valid only if they are contiguous, and of one generation. */
export class AppendPage {
  #layout;
  #start;
  #stop;
  /** Whether the page has appends, and compaction has removed none between them. */
  isContiguous = true;

  /** @type {(offset: string, body: Uint8Array) => AppendPage} */
  static decode(offset, body) {
    const lineLength = body.indexOf(LINE_FEED);
    const { contentType, nextOffset, sizes, lengths = sizes } = parseJson(body.subarray(0, lineLength));
    const isJson = isJsonType(contentType);
    const end = parseOffset(nextOffset);
    const starts = [0];
    const positions = [
      end.position - sizes.reduce((/** @type {number} */ sum, /** @type {number} */ size) => sum + size, 0),
    ];
    for (let index = 0; index < sizes.length; index++) {
      starts.push(starts[index] + lengths[index] + Number(isJson));
      positions.push(positions[index] + sizes[index]);
    }
    const data = body.subarray(lineLength + 1);
    const layout = { contentType, isJson, offset, generation: end.generation, data, starts, positions };
    const page = new AppendPage(layout, 0, sizes.length);
    const isComplete = data.length === starts[sizes.length] + Number(isJson);
    page.isContiguous = sizes.length > 0 && isComplete && positions[0] === parseOffset(offset).position;
    return page;
  }

  /**
   * @param {Layout} layout
   * @param {number} start
   * @param {number} stop
   */
  constructor(layout, start, stop) {
    this.#layout = layout;
    this.#start = start;
    this.#stop = stop;
  }

  /** The number of appends. */
  get length() {
    return this.#stop - this.#start;
  }

  get nextOffset() {
    return this.#offsetAt(this.#stop);
  }

  /** @param {string} offset The start of one of the appends. For any other offset, there is no result. */
  from(offset) {
    const index = this.#layout.positions.indexOf(parseOffset(offset).position, this.#start);
    return index >= 0 && index < this.#stop ? new AppendPage(this.#layout, index, this.#stop) : undefined;
  }

  /** @param {string} offset The offset after which appends are omitted, except for the first. */
  until(offset) {
    const { position } = parseOffset(offset);
    const stop = this.#layout.positions.filter((end) => end <= position).length - 1;
    return this.take(Math.max(1, stop - this.#start));
  }

  /** @param {number} count The number of leading appends to return. */
  take(count) {
    return new AppendPage(this.#layout, this.#start, this.#start + count);
  }

  /**
   * Return the bytes of a range of appends, with the commas between them. This does not copy them.
   * @type {(start: number, stop: number) => Uint8Array}
   */
  range(start, stop) {
    const { data, starts, isJson } = this.#layout;
    return data.subarray(starts[this.#start + start] + Number(isJson), starts[this.#start + stop]);
  }

  /** @param {number} index */
  sizeOf(index) {
    const { starts } = this.#layout;
    return starts[this.#start + index + 1] - starts[this.#start + index];
  }

  /** @param {number} index */
  countMessages(index) {
    const { data, starts, isJson } = this.#layout;
    if (!isJson) return 1;
    return findSeparators(data.subarray(starts[this.#start + index], starts[this.#start + index + 1] + 1)).length - 1;
  }

  /** @param {number} index The append to return, as a read of only that one would. */
  append(index) {
    const { contentType, isJson } = this.#layout;
    const offset = this.#offsetAt(this.#start + index);
    const nextOffset = this.#offsetAt(this.#start + index + 1);
    return new Append({ contentType, offset, nextOffset }, joinMessages([this.range(index, index + 1)], isJson));
  }

  /** @param {number} index */
  #offsetAt(index) {
    const { offset, generation, positions } = this.#layout;
    return index === 0 ? offset : `${generation}_${String(positions[index]).padStart(POSITION_DIGITS, "0")}`;
  }
}
