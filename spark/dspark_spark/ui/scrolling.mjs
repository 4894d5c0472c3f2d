// Keeps the end of the chat in view while the chat grows or its box shrinks, unless the user has scrolled away from it.

import { $ } from "./dom.mjs";

const NEAR_END_PIXELS = 40;

const box = $("messages");
// The height when the box was last painted. A longer message or a notice takes room from it before the observer is told.
let paintedHeight = 0;

export function scrollToEnd() {
  box.scrollTop = box.scrollHeight;
}

// Runs `change`, and scrolls to the end of the chat afterwards if it was at its end before.
// It does not while a question is being edited, since that would push the editor out of view.
export function following(change) {
  const wasAtEnd = box.scrollHeight - box.scrollTop - Math.max(box.clientHeight, paintedHeight) < NEAR_END_PIXELS;
  change();
  if (wasAtEnd && !$("editor")) scrollToEnd();
}

new ResizeObserver(() => following(() => (paintedHeight = box.clientHeight))).observe(box);
