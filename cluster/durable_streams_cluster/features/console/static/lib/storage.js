/** Values that survive a reload. If the browser blocks storage, they last until the page closes. */

const MOUNT_PATH = new URL("../..", import.meta.url).pathname;

/**
 * Return a handle to one stored string. Consoles under different mount points of one origin do not share it.
 *
 * @param {"sessionStorage" | "localStorage"} area
 * @param {string} name
 * @returns {{get: () => string | null, set: (value: string | null) => void}}
 */
export function storedValue(area, name) {
  const key = `durable-streams:${MOUNT_PATH}:${name}`;
  let current = ignoreDenial(() => window[area].getItem(key));
  return {
    get: () => current,
    set(value) {
      current = value;
      ignoreDenial(() => (value === null ? window[area].removeItem(key) : window[area].setItem(key, value)));
    },
  };
}

function ignoreDenial(access) {
  try {
    return access();
  } catch {
    return null;
  }
}
