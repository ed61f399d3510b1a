// The official provider, with few transactions for a backlog of updates.

import { YjsProvider } from "@durable-streams/y-durable-streams";
import * as Y from "yjs";
import { splitPage } from "./updates.js";

/** The provider does not send updates with this origin. */
export const PROVIDER_ORIGIN = "server";
/** A page of this size is a backlog. Observers get a separate event for each update of a smaller page. */
const MIN_BACKLOG_BYTES = 4096;
/**
 * The approximate size of one transaction's updates. At its end, Yjs merges adjacent array items with memory that is
 * quadratic in their number: 15,000 appended items take 900 MB.
 */
const TRANSACTION_BYTES = 16_384;

/** Each transaction visits every client that has ever edited the document, and the base class uses one per update. */
// @ts-expect-error The base class declares `applyUpdates` as private.
export class BatchingProvider extends YjsProvider {
  /** @param {Uint8Array} page */
  applyUpdates(page) {
    for (const part of splitPage(page, TRANSACTION_BYTES)) {
      // @ts-expect-error The same.
      const apply = () => super.applyUpdates(part);
      if (page.length < MIN_BACKLOG_BYTES) apply();
      else Y.transact(this.doc, apply, PROVIDER_ORIGIN, false);
    }
  }
}
