/** Send a request as if through a proxy that removes `Stream-Id` from the response. */
export async function fetchWithoutStreamId(target, init) {
  const response = await fetch(target, init);
  const headers = new Headers(response.headers);
  headers.delete("stream-id");
  return new Response(response.body, { status: response.status, headers });
}
