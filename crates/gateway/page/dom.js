// Builds and updates elements. Strings only become text nodes, because other nodes choose them.

export const $ = (id) => document.getElementById(id);

const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit"];
// Control characters except tab and line feed, and those that reorder text.
const INVISIBLE = /[^\P{Cc}\t\n]|[\u202a-\u202e\u2066-\u2069]/gu;

function visible(character) {
    const code = character.charCodeAt(0);
    return code < 0x20 ? String.fromCharCode(0x2400 + code) : `<U+${code.toString(16)}>`;
}

const nodesOf = (children) =>
    children
        .flat(Infinity)
        .filter((child) => child != null && child !== false && child !== "")
        .map((child) =>
            child instanceof Node ? child : new Text(String(child).replace(INVISIBLE, visible)),
        );

function build(element, attributes, children) {
    for (const [name, value] of Object.entries(attributes)) {
        if (HANDLERS.includes(name)) element[name] = value;
        else if (value != null && value !== false)
            element.setAttribute(name, value === true ? "" : value);
    }
    element.append(...nodesOf(children));
    return element;
}

export const html = (tag, attributes, ...children) =>
    build(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
    build(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Elements with different keys are never turned into each other, so that a click or the focus does
// not land on another task.
const keyOf = (node) => `${node.nodeName} ${node.id ?? ""} ${node.dataset?.key ?? ""}`;

function patch(shown, next) {
    if (next instanceof Text) {
        if (shown.data !== next.data) shown.data = next.data;
        return;
    }
    // Other code draws into such an element.
    if (next.hasAttribute("data-keep")) return;
    for (const name of shown.getAttributeNames()) {
        if (!next.hasAttribute(name)) shown.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) {
        if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
    }
    for (const name of HANDLERS) shown[name] = next[name];
    const { value } = next;
    patchChildren(shown, [...next.childNodes]);
    if (shown.matches("input, select") && shown.value !== value) shown.value = value;
}

function patchChildren(parent, children) {
    const unused = new Map();
    for (const node of parent.childNodes) {
        if (!unused.has(keyOf(node))) unused.set(keyOf(node), []);
        unused.get(keyOf(node)).push(node);
    }
    const matches = children.map((next) => unused.get(keyOf(next))?.shift());
    for (const node of [...unused.values()].flat()) node.remove();
    let position = parent.firstChild;
    children.forEach((next, i) => {
        if (matches[i]) patch(matches[i], next);
        const node = matches[i] ?? next;
        if (node === position) position = node.nextSibling;
        else parent.insertBefore(node, position);
    });
}

// Changes only what differs, so that the focus, a selection and scroll positions survive.
export const fill = (id, ...children) => patchChildren($(id), nodesOf(children));
