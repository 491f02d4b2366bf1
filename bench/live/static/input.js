// Makes an action apply to what the person saw, once. The page's server has the other half of the
// rule: it refuses an action that its present state does not offer.
//
//   ignoreRepeatedInput();       // Once, before any other listener is added.
//   await untilReleased();       // Before each background update.

const DOUBLE_CLICK_MS = 500; // The default of common desktops.
const DOUBLE_CLICK_PX = 24; // A finger does not hit the same point twice.
const NAVIGATION_KEYS = /^(Arrow.*|Page.*|Tab|Escape|Home|End|[nb])$/i;

let released = Promise.resolve();
let release = () => {};

// Drops the second half of a double click, whatever the first half has put under the pointer. It
// also drops a command key that is held down or struck twice.
export function ignoreRepeatedInput() {
  let last = null;
  const guard = (event) => {
    const { timeStamp, key, detail, clientX, clientY } = event;
    if (key && (NAVIGATION_KEYS.test(key) || event.ctrlKey || event.metaKey || event.altKey)) return;
    const control = key ?? event.target.closest("button, a");
    const isNear = detail && last && Math.hypot(clientX - last.clientX, clientY - last.clientY) < DOUBLE_CLICK_PX;
    const isSoon = last && timeStamp - last.timeStamp < DOUBLE_CLICK_MS;
    if (event.repeat || (isSoon && (isNear || control === last.control))) {
      event.preventDefault();
      event.stopImmediatePropagation();
    } else if (control && (key || detail || !event.isTrusted)) {
      // The click that Enter causes is left out, so that the key stays the last input.
      last = { timeStamp, control, clientX, clientY };
    }
  };
  for (const type of ["click", "keydown"]) addEventListener(type, guard, { capture: true });
}

// Resolves once no control is being pressed. An update in the middle of a click could replace,
// move or relabel the control.
export const untilReleased = () => released;

addEventListener("pointerdown", ({ button, target }) => {
  if (button || !(/** @type {Element} */ (target).closest("button:enabled, label"))) return;
  release();
  released = new Promise((resolve) => {
    release = resolve;
  });
});
// The click follows the pointer's release, so the update waits for the next task.
for (const type of ["pointerup", "pointercancel", "contextmenu", "blur"]) addEventListener(type, () => setTimeout(release));
