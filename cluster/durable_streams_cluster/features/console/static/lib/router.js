/**
 * Addresses within the console: `#/SECTION/PATH?QUERY`.
 *
 * They are URL fragments, so deep links work under any mount point and the server needs no fallback route.
 */

const listeners = new Set();

/** Encode a path for a URL, keeping its slashes. */
export function encodePath(path) {
  return path.split("/").map(encodeURIComponent).join("/");
}

/** Return `?name=value&...` without the null, undefined and empty values, or "" if none is left. */
export function encodeQuery(query) {
  const entries = query instanceof URLSearchParams ? [...query] : Object.entries(query);
  const text = new URLSearchParams(entries.filter(([, value]) => (value ?? "") !== "")).toString();
  return text && `?${text}`;
}

/** Return the address of a view, such as `#/streams/chats/42?view=hex`. */
export function href(section, path = "", query = {}) {
  return `#/${section}${path && `/${encodePath(path)}`}${encodeQuery(query)}`;
}

/** @returns {{section: string, path: string, query: URLSearchParams}} The parts of the current address. */
export function currentRoute() {
  const [, section, path, query] = /^#?\/?([^/?]*)\/?([^?]*)(.*)$/s.exec(location.hash) ?? [];
  return { section, path: decodePath(path), query: new URLSearchParams(query) };
}

/** Go to an address from {@link href}. The view is rendered again even if the address is the current one. */
export function navigate(address) {
  if (address === location.hash) refresh();
  else location.hash = address;
}

/** Change query parameters of the current address without rendering the view again. Null removes a parameter. */
export function updateQuery(changes) {
  const { section, path, query } = currentRoute();
  history.replaceState(null, "", href(section, path, { ...Object.fromEntries(query), ...changes }));
}

/** Render the current view again. */
export function refresh() {
  for (const listener of listeners) listener();
}

/** Call `listener` after each navigation, until `signal` aborts. */
export function onNavigate(listener, signal) {
  listeners.add(listener);
  signal.addEventListener("abort", () => listeners.delete(listener));
}

function decodePath(encoded) {
  try {
    return decodeURIComponent(encoded);
  } catch {
    return encoded; // A handwritten address may contain a bare "%".
  }
}

addEventListener("hashchange", refresh);
