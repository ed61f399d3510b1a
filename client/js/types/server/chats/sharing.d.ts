import type { ChatStore, Share } from "./store.js";
/** The issuer and verifier of one handler's share IDs. */
export declare class ShareAuthority {
    #private;
    /**
     * @param {ChatStore} store
     * @param {string} secret
     * @param {string} prefix The handler's prefix. No other handler accepts its share IDs.
     * @throws {TypeError} The secret is too short.
     */
    constructor(store: ChatStore, secret: string, prefix: string);
    /**
     * Return the ID of a share.
     * @param {Share} share
     */
    encode({ chat, nonce, version }: Share): Promise<string>;
    /**
     * Serve a visitor's read, if the share is active both before and after it.
     * @param {string} shareId
     * @param {Share} share The result of `verify`.
     * @param {() => Promise<Response>} read
     * @throws {RequestError} The ID is revoked, or its chat no longer exists.
     */
    serve(shareId: string, share: Share, read: () => Promise<Response>): Promise<Response>;
    /**
     * Return the share that an ID names. This sends no request.
     * @param {string} shareId
     * @returns {Promise<Share>}
     * @throws {RequestError} The ID is forged, or is known to be revoked.
     */
    verify(shareId: string): Promise<Share>;
}
