// Restores the scroll position after Back, Forward and a reload. The browser would do it too early,
// before the view is drawn and its data has arrived.

let shownKey;
// The position to which the view is returning.
let wanted = null;

function save() {
    if (shownKey) sessionStorage.setItem(shownKey, wanted ?? scrollY);
}

// Call this before drawing. Returns whether the view is returning to an earlier position.
export function followHistory() {
    if (!history.state) history.replaceState(`scroll ${Math.random()}`, "");
    if (history.state !== shownKey) {
        save();
        shownKey = history.state;
        wanted = sessionStorage.getItem(shownKey);
    }
    return wanted !== null;
}

// Call this after drawing. The view grows until it is complete.
export function restoreScroll(isComplete) {
    if (wanted !== null) scrollTo(0, Number(wanted));
    if (isComplete) wanted = null;
}

history.scrollRestoration = "manual";
addEventListener("pagehide", save);
for (const input of ["wheel", "touchmove", "keydown"]) {
    addEventListener(input, () => (wanted = null), { passive: true });
}
