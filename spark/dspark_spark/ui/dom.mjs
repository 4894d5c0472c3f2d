// Helpers for the document. Text reaches it as text nodes only.

const INPUT_METHOD_KEY_CODE = 229;

export const $ = (id) => document.getElementById(id);

export function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), { className });
  node.append(...children);
  return node;
}

// Returns a button. Its label is drawn by the style sheet, so that it is no part of a selected text.
export function action(name, title, onclick) {
  const button = Object.assign(element("button", name), { type: "button", title, ariaLabel: title });
  button.onclick = () => onclick(button);
  return button;
}

// Sets the children of the element `id`. Equal content is left alone, so that selections and tooltips survive.
export function fill(id, rows) {
  const panel = $(id).cloneNode();
  panel.append(...rows);
  if (!panel.isEqualNode($(id))) $(id).replaceChildren(...panel.childNodes);
}

// Unlike `disabled`, this leaves the keyboard's focus on the button.
export function setAvailable(id, isAvailable) {
  $(id).ariaDisabled = !isAvailable;
}

// Setting an equal value would move the caret, and end a composition.
export function setValue(field, value) {
  if (field.value !== value) field.value = value;
}

// Safari ends an IME composition before the keydown of the key that ends it, so only the key code identifies that key.
export const belongsToInputMethod = (event) => event.isComposing || event.keyCode === INPUT_METHOD_KEY_CODE;

export function download(name, blob) {
  const href = URL.createObjectURL(blob);
  Object.assign(element("a", ""), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

// Browsers offer `navigator.clipboard` only on HTTPS and on localhost.
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const focused = document.activeElement;
  const field = Object.assign(element("textarea", "unseen"), { value: text, readOnly: true });
  document.body.append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  focused?.focus({ preventScroll: true });
  if (!isCopied) throw new Error("The browser did not copy.");
}

// Copies `text`, and briefly shows on `button` whether that has worked.
export async function copyWith(button, text) {
  button.dataset.said = await copy(text).then(() => "Copied", () => "Not copied");
  setTimeout(() => delete button.dataset.said, 1500);
}
