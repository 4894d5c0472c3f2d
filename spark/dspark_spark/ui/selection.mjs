// Copies a selection with its list numbers and the source of its formulas.
// The browser would leave out the numbers, and take the glyphs of a formula in the order of their layout.

import { $, element } from "./dom.mjs";

const formulaAround = (node) => (node instanceof Element ? node : node.parentElement)?.closest(".formula");

// Handles a `copy` event.
export function copySelection(event) {
  const selection = getSelection();
  if (selection.isCollapsed || !$("messages").contains(selection.anchorNode)) return;
  const range = selection.getRangeAt(0).cloneRange();
  const firstFormula = formulaAround(range.startContainer);
  const lastFormula = formulaAround(range.endContainer);
  if (firstFormula) range.setStartBefore(firstFormula);
  if (lastFormula) range.setEndAfter(lastFormula);
  const copied = element("div", "markdown unseen copied", range.cloneContents());
  if (!copied.querySelector(".formula, li[value]")) return;

  for (const formula of copied.querySelectorAll(".formula")) formula.replaceChildren(formula.dataset.source);
  for (const item of copied.querySelectorAll("li[value]")) {
    if (item.textContent) (item.querySelector(":scope > p:first-child") ?? item).prepend(`${item.value}. `);
  }
  for (const unwanted of copied.querySelectorAll("figcaption, button")) unwanted.remove();
  document.body.append(copied); // `innerText` has line breaks only for what is laid out
  event.clipboardData.setData("text/plain", copied.innerText);
  copied.remove();
  event.preventDefault();
}
