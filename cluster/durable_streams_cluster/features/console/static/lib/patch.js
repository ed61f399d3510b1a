/** In-place DOM updates for content that refreshes while the user reads it. */

/**
 * Make the children of `parent` equal to `children`, and keep every existing node that has the right tag.
 *
 * Unlike `replace`, this preserves keyboard focus and text selection. Nodes are matched by position, and a node that is
 * kept also keeps its event listeners, so a listener must not capture data that changes.
 * @param {Element} parent
 * @param {...(Node | null | false)} children
 */
export function patch(parent, ...children) {
  const wanted = children.filter((child) => child instanceof Node);
  const existing = [...parent.childNodes];
  for (const [index, node] of wanted.entries()) {
    if (existing[index]) patchNode(existing[index], node);
    else parent.append(node);
  }
  for (const node of existing.slice(wanted.length)) node.remove();
}

function patchNode(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeName !== wanted.nodeName) {
    node.replaceWith(wanted);
  } else if (node instanceof Text) {
    // Assigning to `data` would collapse a selection of this text. These two edits move it to the new text.
    const oldLength = node.length;
    node.insertData(0, wanted.data);
    node.deleteData(wanted.length, oldLength);
  } else {
    patchAttributes(node, wanted);
    patch(node, ...wanted.childNodes);
  }
}

function patchAttributes(element, wanted) {
  for (const name of element.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    // The Content-Security-Policy allows styles only through the CSS object model.
    if (name === "style") element.style.cssText = value;
    else if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  }
}
