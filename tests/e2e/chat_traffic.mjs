// Records a page's requests to the chat routes, and delays its history until the test calls `releaseHistory`.
{
  const originalFetch = globalThis.fetch;
  const { promise: released, resolve: releaseHistory } = Promise.withResolvers();
  const traffic = {
    releaseHistory,
    /** The number of requests for the whole history. */
    fullLoads: 0,
    /** The size of all response bodies after decompression. */
    bytes: 0,
    /** The `responseId` after which the page last waited for a change. */
    watchedId: null,
  };
  globalThis.traffic = traffic;

  function countChunk(chunk, controller) {
    traffic.bytes += chunk.byteLength;
    controller.enqueue(chunk);
  }

  globalThis.fetch = async (input, init) => {
    const { pathname, searchParams } = new URL(input.url ?? input, location.href);
    if (!pathname.startsWith("/api/chat")) return originalFetch(input, init);
    if (pathname.endsWith("/changes")) traffic.watchedId = searchParams.get("after");
    if (/^\/api\/chat\/[^/]+$/.test(pathname) && !searchParams.has("after")) {
      traffic.fullLoads++;
      await released;
    }
    const response = await originalFetch(input, init);
    if (response.status === 204) return response;
    return new Response(response.body.pipeThrough(new TransformStream({ transform: countChunk })), response);
  };
}
