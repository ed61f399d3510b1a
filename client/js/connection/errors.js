// The error of a read that the server has refused.

/** An error that the server reported for a read. */
export class ReadError extends Error {
  /** @param {{status: number, code?: string, message?: string, limit?: string}} fields */
  constructor({ status, code = "http_error", message = `the server responded with status ${status}`, limit }) {
    super(message);
    this.name = "ReadError";
    this.status = status;
    this.code = code;
    /** With status 429, the name of the server's limit that is full, such as `live_reads`. */
    this.limit = limit;
  }
}
