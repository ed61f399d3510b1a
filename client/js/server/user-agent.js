// The `User-Agent` of a backend's requests. Firewalls reject requests that have none, and `node:http` sends none.
// Code for pages must not set the header, because it would cause a CORS preflight.

export const USER_AGENT = "durable-streams-cluster";

/**
 * Copy a request's headers, and add `User-Agent` unless they have one.
 * @param {HeadersInit} [given]
 */
export function withUserAgent(given) {
  const headers = new Headers(given);
  if (!headers.has("user-agent")) headers.set("user-agent", USER_AGENT);
  return headers;
}
