// The browser's back/forward cache.
//
// Chromium keeps the requests of cached pages open, and opens only six HTTP/1.1 connections to a host. A cached page
// must therefore hold none. Node.js, workers and React Native have no such events, so nothing is ever cached there.

let isCached = false;
/** @type {Set<() => void>} */
const listeners = new Set();

/** Return whether the page is in the cache. Its scripts can still run for a moment before the browser freezes it. */
export function isPageCached() {
  trackPage();
  return isCached;
}

/**
 * Call a listener whenever the page enters or leaves the cache, until the returned function is called.
 * @param {() => void} listener
 */
export function watchPageCache(listener) {
  trackPage();
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
  };
}

/**
 * Wait until a cached page is restored.
 * @returns {Promise<void>}
 */
export function waitForRestore() {
  return new Promise((resolve) => {
    const unwatch = watchPageCache(() => {
      unwatch();
      resolve();
    });
  });
}

/** The two event listeners stay, because a page can be cached between two requests. Adding them again has no effect. */
function trackPage() {
  globalThis.addEventListener?.("pagehide", handleTransition);
  globalThis.addEventListener?.("pageshow", handleTransition);
}

/** @param {PageTransitionEvent} event */
function handleTransition({ type, persisted }) {
  if (!persisted) return;
  isCached = type === "pagehide";
  for (const listener of [...listeners]) listener();
}
