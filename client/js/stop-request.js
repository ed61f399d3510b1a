// The request with which a page stops an answer.

/**
 * Return the options of a stop request.
 *
 * The route needs no body. However, the CSRF check of SvelteKit takes a POST without a content type for a form, and
 * Fastify refuses a JSON request without a body.
 */
export function createStopRequest() {
  return { method: "POST", headers: { "content-type": "application/json" }, body: "{}" };
}
