/** An error that the server reported for a read. */
export declare class ReadError extends Error {
    status: number;
    code: string;
    /** @param {{status: number, code?: string, message?: string}} fields */
    constructor({ status, code, message }: {
        status: number;
        code?: string;
        message?: string;
    });
}
