// The address of a view is in the fragment, such as `#/queues/lint?state=failed`.

function decodePart(part) {
    try {
        return decodeURIComponent(part);
    } catch {
        return part;
    }
}

export function currentRoute() {
    const [, path, query] = /^#?\/?([^?]*)\??(.*)/.exec(location.hash);
    const parts = path.split("/").filter(Boolean).map(decodePart);
    return { parts, query: Object.fromEntries(new URLSearchParams(query)) };
}

// Empty parameters are left out.
export function withQuery(path, query) {
    const text = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
    return text ? `${path}?${text}` : path;
}

export const href = (parts, query = {}) =>
    withQuery(`#/${parts.map(encodeURIComponent).join("/")}`, query);

export const queueHref = ({ name, scope }, query) => href(["queues", name], { scope, ...query });
export const taskHref = ({ name, scope }, id, query) =>
    href(["queues", name, id], { scope, ...query });

export function changedHref(changes) {
    const { parts, query } = currentRoute();
    return href(parts, { ...query, ...changes });
}

// Changes the address without a new entry in the history, as is right for typing.
export function replaceQuery(changes) {
    history.replaceState(history.state, "", changedHref(changes));
    dispatchEvent(new Event("render"));
}
