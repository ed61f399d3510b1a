/** Construction of DOM nodes. Strings become text nodes or attribute values, and are never parsed as markup. */

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const PROPERTIES = new Set(["value", "checked"]);

/** @typedef {Node | string | number | false | null | undefined | Child[]} Child */

let lastId = 0;

/**
 * Create an HTML element.
 *
 * The optional first argument after the tag holds attributes. `class` may be an array, `style` and `dataset` are
 * objects, and `onclick` and the like are listeners. Children are nodes, strings, numbers or arrays of them.
 * Attributes and children that are null, undefined or false are omitted.
 *
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @returns {HTMLElementTagNameMap[Tag]}
 */
export function h(tag, ...content) {
  return populate(document.createElement(tag), content);
}

/** Create an SVG element. The arguments are those of {@link h}. */
export function svg(tag, ...content) {
  return populate(document.createElementNS(SVG_NAMESPACE, tag), content);
}

/** Replace the children of `parent`. Children are as for {@link h}. */
export function replace(parent, ...children) {
  parent.replaceChildren(...flatten(children));
}

/** Return a new element ID, for `for` and ARIA references. */
export function uniqueId(prefix = "id") {
  return `${prefix}-${++lastId}`;
}

/** Add a style sheet to the page, and resolve once it applies. */
export function loadStyles(url) {
  return new Promise((resolve, reject) => {
    const onerror = () => reject(new Error(`Cannot load ${url}.`));
    document.head.append(h("link", { rel: "stylesheet", href: url, onload: resolve, onerror }));
  });
}

function populate(element, content) {
  const hasProps = content[0]?.constructor === Object;
  // The children come first, because a <select> accepts only the value of one of its options.
  element.append(...flatten(hasProps ? content.slice(1) : content));
  if (hasProps) {
    for (const [name, value] of Object.entries(content[0])) setProp(element, name, value);
  }
  return element;
}

function setProp(element, name, value) {
  if (value === null || value === undefined) return;
  if (name.startsWith("aria-")) element.setAttribute(name, value);
  else if (value === false) return;
  else if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
  else if (name === "class") element.setAttribute(name, flatten([value]).join(" "));
  else if (name === "dataset") Object.assign(element.dataset, value);
  else if (name === "style") setStyle(element, value);
  else if (PROPERTIES.has(name)) element[name] = value;
  else element.setAttribute(name, value === true ? "" : value);
}

/** Set styles through the CSSOM, because the Content-Security-Policy forbids the `style` attribute. */
function setStyle(element, style) {
  for (const [name, value] of Object.entries(style)) {
    if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.style[name] = value;
  }
}

function flatten(items) {
  return items.flat(Infinity).filter((item) => item !== null && item !== undefined && item !== false);
}
