// Turns Markdown into a tree of a few harmless tags, with `mark` around accepted drafts. It makes no HTML, no link and
// no picture. The terminal does the same in dspark/app/chat/markdown.py, with the same parser.
//
// Accepted drafts are the characters that speculative decoding has produced. Their `flags` are a string with a "1" for
// each such character and a "0" for any other, and must follow the text through the parser.

import { formulas } from "./formulas.mjs";
import MarkdownIt from "./markdown-it/markdown-it.esm.min.mjs";
import { tableBars } from "./table_bars.mjs";
import { verbatim } from "./verbatim.mjs";

const DEEPEST = 12; // quotes and lists below this level stay as written; at its own limit the parser would drop them
const LONGEST_MARKUP = 200; // the characters that the search for a piece may skip in the source

// Hides nothing: HTML, pictures and definitions of links stay text, and so does every address.
// Without `text_join`, an entity or an escape keeps its spelling, by which it is found in the source.
const parser = new MarkdownIt().disable(["reference", "image", "autolink", "text_join"]);
parser.use(formulas).use(tableBars).use(verbatim);
const paragraph = parser.block.ruler.getRules("").at(-1);
parser.block.ruler.before("table", "deep", (state, ...lines) => state.level >= DEEPEST && paragraph(state, ...lines));
parser.normalizeLink = (url) => url;

// `own` has properties of the element. A child is a node or a string.
// A node that also has a `job` is filled by typeset.mjs instead.
const node = (tag, own = {}, children = []) => ({ tag, own, children });

// Finds what the parser hands out, in its order, in the text: tokens know their lines, but not their columns.
class Source {
  starts = [0];
  #at = 0;
  #end = 0;

  constructor(text, drafted) {
    Object.assign(this, { text, drafted, lines: text.split("\n") });
    for (const line of this.lines) this.starts.push(this.starts.at(-1) + line.length + 1);
  }

  enter(first, end) {
    this.#at = Math.max(this.#at, this.starts[first] ?? 0);
    this.#end = this.starts[end] ?? this.text.length;
  }

  // Moves past the piece, and returns its flags.
  take(piece) {
    const near = this.text.slice(this.#at, Math.min(this.#end, this.#at + piece.length + LONGEST_MARKUP));
    const found = near.indexOf(piece);
    if (found >= 0) {
      this.#at += found + piece.length;
      return this.drafted.slice(this.#at - piece.length, this.#at);
    }
    const next = () => this.drafted[this.#at] ?? "0";
    // The parser has changed it: a space may have been a tab or a line's end, and `|` may have been `\|`.
    return piece.length === 1 ? next() : piece.split("").map((one) => (one === " " ? next() : this.take(one))).join("");
  }

  marked(piece, flags = this.take(piece)) {
    return [...flags.matchAll(/0+|1+/g)].map(({ 0: run, index }) => {
      const text = piece.slice(index, index + run.length);
      return run[0] === "1" ? node("mark", {}, [text]) : text;
    });
  }

  inline(block) {
    const open = [node("")];
    const add = (children) => children.forEach((child) => open.at(-1).children.push(child));
    let address = "";
    let line = block.map?.[0]; // a table's cell has none, and no break either
    // The parser drops indentation, but small models write code without fences.
    const indents = block.content.split("\n").map((text) => text.match(/^[ \t]*/)[0]);
    for (const [index, token] of block.children.entries()) {
      const { type, content, markup } = token;
      if (type === "text") add(this.marked(content));
      else if (type === "formula") add([this.formula(token)]);
      else if (type === "text_special") add(this.marked(content, this.take(markup).at(-1).repeat(content.length)));
      // A display formula ends its line already.
      else if (type.endsWith("break") && block.children[index - 1]?.meta?.isDisplay) this.take("\n");
      else if (type.endsWith("break")) {
        add(this.marked("\n"));
        while (this.starts[line + 1] <= this.#at) line++;
        const indent = indents[line - block.map[0]] ?? ""; // it may have been a tab, so it is not looked for
        add(this.marked(indent, this.drafted.slice(this.#at, this.#at + indent.length).padEnd(indent.length, "0")));
      } else this.take({ link_open: "[", link_close: "]" }[type] ?? markup);
      if (type === "code_inline") {
        add([node("code", {}, this.marked(content))]);
        this.take(markup);
      }
      if (token.nesting > 0) {
        // Emphasis has no limit in the parser. Further levels add to the deepest one.
        const inner = open.length > DEEPEST ? open.at(-1) : node(token.tag === "a" ? "u" : token.tag);
        if (inner !== open.at(-1)) add([inner]);
        open.push(inner);
      } else if (token.nesting < 0) open.pop();
      if (type === "link_open") address = token.attrs.map(([, value]) => value).join(" ");
      if (type === "link_close") {
        add([node("span", { className: "address" }, [" (", address, ")"].flatMap((piece) => this.marked(piece)))]);
      }
    }
    return open[0].children;
  }

  formula({ content, meta }) {
    this.take(content);
    const own = { className: meta.isDisplay ? "formula display" : "formula", role: "math", ariaLabel: meta.latex };
    return { ...node("span", own), job: { source: content, ...meta } };
  }

  code(token, isHighlighted) {
    const language = this.marked(token.info.trim());
    const first = token.map[0] + (token.type === "fence");
    const text = token.content.replace(/\n$/, "");
    const flags = text.split("\n").map((line, index) => {
      this.enter(first + index, first + index + 1);
      return this.take(line) + this.take("\n");
    });
    const head = [node("span", {}, language), node("button", { className: "copy", ariaLabel: "Copy the code" })];
    const job = { source: text, language: token.info.trim().match(/^[\w+#-]*/)[0] };
    const code = isHighlighted
      ? { ...node("pre", { className: "highlighted" }), job }
      : node("pre", {}, this.marked(text, flags.join("").slice(0, text.length)));
    return node("figure", {}, [node("figcaption", {}, head), code]);
  }

  // The cells of a row beyond those of the table's head, which the parser drops.
  surplus() {
    const rest = this.text.slice(this.#at, this.#end).split("|").slice(1).join("|");
    const [cells] = rest.match(/[^|\s](.*[^|\s])?/) ?? [];
    return cells ? this.marked(` | ${cells}`) : [];
  }
}

// A list's numbers stand in its padding, which must be as wide as the longest.
function numberItem(item, list, digits) {
  item.own.value = Number(digits);
  if (digits.length <= (list.numberDigits ?? 2)) return;
  list.numberDigits = digits.length;
  list.own.style = `padding-inline-start: ${digits.length + 2}ch`;
}

// `drafted` has a "0" or a "1" for each code unit of the text, which must have no carriage return.
// No further text can change the first `done.blocks` blocks, and the text after `done.characters` can be parsed alone.
export function parse(text, drafted, highlightsCode = false) {
  const source = new Source(text, drafted);
  const open = [node("")];
  let done = { blocks: 0, characters: 0 };
  const env = { undecidedLine: Infinity }; // from there on, a formula that has not ended yet may take in further blocks
  for (const token of parser.parse(text, env)) {
    const { children } = open.at(-1);
    if (token.map) source.enter(...token.map);
    // Until two of its lines are whole, a block may still turn out to belong to the one above.
    if (token.map && !token.level && token.map[0] + 2 < source.lines.length && token.map[0] < env.undecidedLine) {
      done = { blocks: children.length, characters: source.starts[token.map[0]] };
    }
    if (token.type === "inline") open.at(-1).children = source.inline(token);
    else if (token.tag === "code") children.push(source.code(token, highlightsCode));
    else if (token.nesting < 0) {
      if (token.tag === "tr") children.at(-1).children = children.at(-1).children.concat(source.surplus());
      open.pop();
    } else {
      const block = node(token.tag);
      const side = token.attrGet("style")?.match(/right|center/);
      if (side) block.own.className = side[0];
      if (token.tag === "li") source.take(token.info + token.markup);
      if (token.tag === "li" && token.info) numberItem(block, open.at(-1), token.info);
      if (!token.level) block.own.dir = "auto";
      children.push(block);
      if (token.nesting) open.push(block);
    }
  }
  return { blocks: open[0].children, done };
}
