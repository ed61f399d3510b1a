/**
 * Read a stream three times per TTL, until the work ends or the stream is deleted. A writer that holds a lease on the
 * stream does not need this, because a TTL does not expire such a stream.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} path A stream that the caller has just read or written.
 * @param {Promise<unknown>} work
 * @param {string[]} [dependencies] Streams with longer TTLs that the stream refers to. Each renewal reads them first.
 * @throws {ClusterError} The cluster has rejected a request. Temporary failures are retried.
 */
export declare function keepAlive(cluster: import("./cluster.js").Cluster, path: string, work: Promise<unknown>, dependencies?: string[]): Promise<void>;
