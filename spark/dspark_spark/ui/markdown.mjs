// Turns Markdown into a tree of a few harmless tags, with `mark` around accepted draft tokens. It creates no HTML, link
// or image. The terminal does the same in dspark/app/chat/markdown.py, with the same parser.
//
// `drafted` and `flags` are strings with a "1" for each character that came from an accepted draft token, and a "0" for
// any other. The parser loses the characters' positions, so `Source` finds each parsed piece in the text again.

import { formulas } from "./formulas.mjs";
import MarkdownIt from "./markdown-it/markdown-it.esm.min.mjs";
import { tableBars } from "./table_bars.mjs";
import { verbatim } from "./verbatim.mjs";

const MAX_NESTING = 12; // deeper quotes and lists stay plain text, since at its own limit the parser would drop them
const MAX_MARKUP_CHARACTERS = 200; // the characters that the search for a piece may skip in the source

// No text is hidden: HTML, entities, images, link definitions and addresses all stay visible as text.
// Without `text_join`, an escape keeps its spelling, by which it is found in the source.
const parser = new MarkdownIt().disable(["reference", "image", "autolink", "entity", "text_join"]);
parser.use(formulas).use(tableBars).use(verbatim);
const paragraph = parser.block.ruler.getRules("").at(-1);
parser.block.ruler.before("table", "deep", (state, ...lines) => state.level >= MAX_NESTING && paragraph(state, ...lines));
parser.normalizeLink = (url) => url;

// `own` has properties of the element. A child is a node or a string.
// A node that also has a `job` is filled by typeset.mjs instead.
const node = (tag, own = {}, children = []) => ({ tag, own, children });

// The Markdown text with a cursor. markdown-it's tokens have lines but no columns, so each is searched from the cursor.
class Source {
  lineOffsets = [0];
  #offset = 0;
  #end = 0;

  constructor(text, drafted) {
    Object.assign(this, { text, drafted, lines: text.split("\n") });
    for (const line of this.lines) this.lineOffsets.push(this.lineOffsets.at(-1) + line.length + 1);
  }

  limitToLines(first, end) {
    this.#offset = Math.max(this.#offset, this.lineOffsets[first] ?? 0);
    this.#end = this.lineOffsets[end] ?? this.text.length;
  }

  // Moves the cursor past `piece`, and returns its flags.
  take(piece) {
    const near = this.text.slice(this.#offset, Math.min(this.#end, this.#offset + piece.length + MAX_MARKUP_CHARACTERS));
    const found = near.indexOf(piece);
    if (found >= 0) {
      this.#offset += found + piece.length;
      return this.drafted.slice(this.#offset - piece.length, this.#offset);
    }
    const next = () => this.drafted[this.#offset] ?? "0";
    // The parser has changed it: a space may have been a tab or a line's end, and `|` may have been `\|`.
    if (piece.length === 1) return next();
    return piece.split("").map((character) => (character === " " ? next() : this.take(character))).join("");
  }

  // Returns `piece` as strings and `mark` nodes.
  withMarks(piece, flags = this.take(piece)) {
    return [...flags.matchAll(/0+|1+/g)].map(({ 0: run, index }) => {
      const text = piece.slice(index, index + run.length);
      return run[0] === "1" ? node("mark", {}, [text]) : text;
    });
  }

  inline(block) {
    const openNodes = [node("")];
    const add = (children) => children.forEach((child) => openNodes.at(-1).children.push(child));
    let address = "";
    let line = block.map?.[0]; // a table's cell has none, and no break either
    // The parser drops indentation, but small models write code without fences.
    const indents = block.content.split("\n").map((text) => text.match(/^[ \t]*/)[0]);
    for (const [index, token] of block.children.entries()) {
      const { type, content, markup } = token;
      if (type === "text") add(this.withMarks(content));
      else if (type === "formula") add([this.formula(token)]);
      else if (type === "text_special") add(this.withMarks(content, this.take(markup).at(-1).repeat(content.length)));
      // A display formula ends its line already.
      else if (type.endsWith("break") && block.children[index - 1]?.meta?.isDisplay) this.take("\n");
      else if (type.endsWith("break")) {
        add(this.withMarks("\n"));
        while (this.lineOffsets[line + 1] <= this.#offset) line++;
        const indent = indents[line - block.map[0]] ?? ""; // it may have been a tab, so it is not looked for
        add(this.withMarks(indent, this.drafted.slice(this.#offset, this.#offset + indent.length).padEnd(indent.length, "0")));
      } else this.take({ link_open: "[", link_close: "]" }[type] ?? markup);
      if (type === "code_inline") {
        add([node("code", {}, this.withMarks(content))]);
        this.take(markup);
      }
      if (token.nesting > 0) {
        // Emphasis has no limit in the parser. Further levels add to the deepest one.
        const inner = openNodes.length > MAX_NESTING ? openNodes.at(-1) : node(token.tag === "a" ? "u" : token.tag);
        if (inner !== openNodes.at(-1)) add([inner]);
        openNodes.push(inner);
      } else if (token.nesting < 0) openNodes.pop();
      if (type === "link_open") address = token.attrs.map(([, value]) => value).join(" ");
      if (type === "link_close") {
        add([node("span", { className: "address" }, [" (", address, ")"].flatMap((piece) => this.withMarks(piece)))]);
      }
    }
    return openNodes[0].children;
  }

  formula({ content, meta }) {
    this.take(content);
    const own = { className: meta.isDisplay ? "formula display" : "formula", role: "math", ariaLabel: meta.latex };
    return { ...node("span", own), job: { source: content, ...meta } };
  }

  code(token, isHighlighted) {
    const language = this.withMarks(token.info.trim());
    const first = token.map[0] + (token.type === "fence");
    const text = token.content.replace(/\n$/, "");
    const flags = text.split("\n").map((line, index) => {
      this.limitToLines(first + index, first + index + 1);
      return this.take(line) + this.take("\n");
    });
    const head = [node("span", {}, language), node("button", { className: "copy", ariaLabel: "Copy the code" })];
    const job = { source: text, language: token.info.trim().match(/^[\w+#-]*/)[0] };
    const code = isHighlighted
      ? { ...node("pre", { className: "highlighted" }), job }
      : node("pre", {}, this.withMarks(text, flags.join("").slice(0, text.length)));
    return node("figure", {}, [node("figcaption", {}, head), code]);
  }

  // The cells of a row beyond those of the table's head, which the parser drops.
  surplusCells() {
    const rest = this.text.slice(this.#offset, this.#end).split("|").slice(1).join("|");
    const [cells] = rest.match(/[^|\s](.*[^|\s])?/) ?? [];
    return cells ? this.withMarks(` | ${cells}`) : [];
  }
}

// A list's numbers stand in its padding, which must be as wide as the longest.
function numberItem(item, list, digits) {
  item.own.value = Number(digits);
  if (digits.length <= (list.numberDigits ?? 2)) return;
  list.numberDigits = digits.length;
  list.own.style = `padding-inline-start: ${digits.length + 2}ch`;
}

// Returns the virtual nodes in `blocks`. `text` must have no carriage return, and `drafted` a flag for each code unit.
// No further text can change the first `done.blocks` blocks, and the text after `done.characters` can be parsed alone.
export function parse(text, drafted, highlightsCode = false) {
  const source = new Source(text, drafted);
  const openNodes = [node("")];
  let done = { blocks: 0, characters: 0 };
  const env = { undecidedLine: Infinity }; // from there on, a formula that has not ended yet may take in further blocks
  for (const token of parser.parse(text, env)) {
    const { children } = openNodes.at(-1);
    if (token.map) source.limitToLines(...token.map);
    // Until two of its lines are whole, a block may still turn out to belong to the one above.
    if (token.map && !token.level && token.map[0] + 2 < source.lines.length && token.map[0] < env.undecidedLine) {
      done = { blocks: children.length, characters: source.lineOffsets[token.map[0]] };
    }
    if (token.type === "inline") openNodes.at(-1).children = source.inline(token);
    else if (token.tag === "code") children.push(source.code(token, highlightsCode));
    else if (token.nesting < 0) {
      if (token.tag === "tr") children.at(-1).children = children.at(-1).children.concat(source.surplusCells());
      openNodes.pop();
    } else {
      const block = node(token.tag);
      const side = token.attrGet("style")?.match(/right|center/);
      if (side) block.own.className = side[0];
      if (token.tag === "li") source.take(token.info + token.markup);
      if (token.tag === "li" && token.info) numberItem(block, openNodes.at(-1), token.info);
      if (!token.level) block.own.dir = "auto";
      children.push(block);
      if (token.nesting) openNodes.push(block);
    }
  }
  return { blocks: openNodes[0].children, done };
}
