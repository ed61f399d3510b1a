/** An error that the server reported for a read. */
export declare class ReadError extends Error {
    status: number;
    code: string;
    /** With status 429, the name of the server's limit that is full, such as `live_reads`. */
    limit: string | undefined;
    /** @param {{status: number, code?: string, message?: string, limit?: string}} fields */
    constructor({ status, code, message, limit }: {
        status: number;
        code?: string;
        message?: string;
        limit?: string;
    });
}
