// Builds and updates elements. Strings only ever become text nodes and attribute values, never markup.

const SVG_TAGS = new Set(["svg", "path", "polyline"]);

/** `h("a.chip.bad", { href }, "text", child)`. Null, undefined and false attributes and children are omitted. */
function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  const isPresent = (value) => value != null && value !== false && value !== "";
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  const allClasses = [classes, attributes.class].flat(Infinity).filter(Boolean).join(" ");
  for (const [name, value] of Object.entries({ ...attributes, class: allClasses })) {
    if (isPresent(value)) setAttribute(element, name, value);
  }
  element.append(...children.flat(Infinity).filter(isPresent));
  return element;
}

function setAttribute(element, name, value) {
  // The Content-Security-Policy forbids the attribute, but not the property.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** Updates the children of `parent` in place, which preserves focus, text selection and scroll positions. */
function patch(parent, children) {
  const keyOf = (node) => node.dataset?.key;
  const wanted = new Set(children.map(keyOf));
  const keyed = new Map();
  for (const child of [...parent.children].filter(keyOf)) {
    if (wanted.has(keyOf(child))) keyed.set(keyOf(child), child);
    else child.remove();
  }
  let next = parent.firstChild;
  for (const fresh of children) {
    const old = keyOf(fresh) ? keyed.get(keyOf(fresh)) : next && !keyOf(next) && next;
    keyed.delete(keyOf(fresh));
    if (old?.nodeName !== fresh.nodeName) {
      parent.insertBefore(fresh, next);
      continue;
    }
    if (old === next) next = next.nextSibling;
    else parent.insertBefore(old, next);
    if (!old.isEqualNode(fresh)) patchNode(old, fresh);
  }
  while (next) {
    const surplus = next;
    next = next.nextSibling;
    surplus.remove();
  }
}

function patchNode(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  patch(old, [...fresh.childNodes]);
}

const byId = (id) => document.getElementById(id);
const show = (id, ...children) => patch(byId(id), [...h("div", children).childNodes]);
