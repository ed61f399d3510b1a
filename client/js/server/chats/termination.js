// Detection of a graceful shutdown of the web server, such as that of `next start`, which tells no route about it.

const { process } = /** @type {any} */ (globalThis);
/** @type {{hasBegun: boolean, listeners: Set<() => void>}} */
const termination = { hasBegun: false, listeners: new Set() };
let isListening = false;

/** Return the state of the shutdown. It begins at SIGTERM, if the process handles that instead of exiting at once. */
export function watchTermination() {
  if (!isListening && process?.listenerCount?.("SIGTERM") > 0) {
    isListening = true;
    // The other listeners never see this one. Some of them exit only if they are the last.
    process.prependOnceListener("SIGTERM", () => {
      termination.hasBegun = true;
      for (const listener of termination.listeners) listener();
      // If the others were removed, this listener has replaced the default action.
      if (process.listenerCount("SIGTERM") === 0) process.kill(process.pid, "SIGTERM");
    });
  }
  return termination;
}
