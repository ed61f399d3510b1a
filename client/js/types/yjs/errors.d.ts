/** An error that the server reported for a Yjs document, or the discovery that the document was replaced. */
export declare class DocumentError extends Error {
    /** The HTTP status, such as 404 if the document was deleted. */
    status: number;
    /** The server's error code in lower case, or `document_replaced`. */
    code: string;
    /**
     * @param {string} operation What failed, such as `save document demo/plan`.
     * @param {{status: number, code?: string, message?: string}} fields
     */
    constructor(operation: string, { status, code, message }: {
        status: number;
        code?: string;
        message?: string;
    });
}
