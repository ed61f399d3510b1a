// Detection of a graceful shutdown of the web server, such as that of `next start`, which tells no route about it.

const { process } = /** @type {any} */ (globalThis);
/** @type {{hasBegun: boolean, listeners: Set<() => void>}} */
const termination = { hasBegun: false, listeners: new Set() };
/** @type {Set<string>} */
const watchedSignals = new Set();

/** Return the state of the shutdown. It begins at SIGINT or SIGTERM, if the process handles that signal. */
export function watchTermination() {
  watchSignal("SIGINT");
  watchSignal("SIGTERM");
  return termination;
}

/** @param {string} signal */
function watchSignal(signal) {
  const isHandled = process?.listenerCount?.(signal) > 0;
  if (!isHandled || watchedSignals.has(signal)) return;
  watchedSignals.add(signal);
  // The other listeners never see this one. Some of them exit only if they are the last.
  process.prependOnceListener(signal, () => {
    termination.hasBegun = true;
    for (const listener of termination.listeners) listener();
    // If the others were removed, this listener has replaced the default action.
    if (process.listenerCount(signal) === 0) process.kill(process.pid, signal);
  });
}
