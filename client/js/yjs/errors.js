// The permanent errors of a document.

/** @type {Record<number, string>} By status. */
const HINTS = {
  403: " (a viewer needs the option `readOnly: true`)",
  410: " (it was recreated or restored; connect again with the same Y.Doc)",
};

/** An error that the server reported for a Yjs document, or the discovery that the document was replaced. */
export class DocumentError extends Error {
  /**
   * @param {string} operation What failed, such as `save document demo/plan`.
   * @param {{status: number, code?: string, message?: string}} fields
   */
  constructor(operation, { status, code = "http_error", message = `the server responded with status ${status}` }) {
    // Pages show this text to their users, and the server's text for a missing document is advice for developers.
    const cause = code.toLowerCase() === "document_not_found" ? "it was deleted, or has never existed" : message;
    super(`cannot ${operation}: ${cause}${HINTS[status] ?? ""}`);
    this.name = "DocumentError";
    /** The HTTP status, such as 404 if the document was deleted. */
    this.status = status;
    /** The server's error code in lower case, or `document_replaced`. */
    this.code = code.toLowerCase();
  }
}
