/**
 * Return a copy of a response, and call `onEnd` once its body has been read or discarded. If the page reads no data
 * for a minute, the body fails.
 * @param {Response} response It must have a body.
 * @param {() => void} onEnd
 */
export declare function trackDownload(response: Response, onEnd: () => void): Response;
