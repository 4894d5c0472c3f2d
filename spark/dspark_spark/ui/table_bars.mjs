// A markdown-it plugin that keeps a `|` inside code or a formula from splitting a table's cell.
// The parser splits a row at every bar before any inline rule sees it. So these bars are masked while it finds the blocks.
// The terminal has the same rules in dspark/app/chat/table_bars.py.

import { findFormulas } from "./formulas.mjs";

const MASK = "\ufdd0"; // a noncharacter, which Unicode reserves for a program's internal use
const DELIMITER_ROW = /^[\s>|:]*-[\s|:-]*$/;
const BORDER = /(?<!\\)\|/g;
const CODE_SPAN = /(?<!`)(`+)[^`]+\1/g;
const BAR_BESIDE_TEXT = /(?<=[^\s\\])\||(?<=\s)\|(?=\S)/g;

const countCells = (row) => row.trimEnd().replace(/^[> \t]*\|?|\|$/g, "").split(BORDER).length;

// Masks the bars within `spans`, which are regex matches in the row, as long as the row has more cells than columns.
function maskSpans(row, spans, columnCount, { isLatex }) {
  let surplus = countCells(row) - columnCount;
  let result = "";
  for (const { 0: span, index } of spans) {
    // LaTeX's `\|` is a double bar. Anywhere else it is Markdown's escape, whose backslash the parser removes.
    let masked = isLatex ? span.replaceAll("\\|", `\\${MASK}`) : span;
    const barCount = masked.match(BORDER)?.length ?? 0;
    if (barCount <= surplus) {
      masked = masked.replace(BORDER, MASK);
      surplus -= barCount;
    }
    result += row.slice(result.length, index) + masked;
  }
  return result + row.slice(result.length);
}

// Masks as many bars as the row has too many. In a row such as `| Price ($) | Tax ($) |`, each is a border.
function maskRow(row, columnCount) {
  row = maskSpans(row, row.matchAll(CODE_SPAN), columnCount, { isLatex: false });
  row = maskSpans(row, findFormulas(row), columnCount, { isLatex: true });
  if (countCells(row) <= columnCount) return row;
  // If the cell borders have spaces on both sides, a bar without spaces, as in `P(A|B)`, is not a border.
  const start = row.search(/[^> \t]/) + 1;
  const end = row.trimEnd().length - 1;
  const masked = row.slice(0, start) + row.replace(BAR_BESIDE_TEXT, MASK).slice(start, end) + row.slice(end);
  return countCells(masked) === columnCount ? masked : row;
}

function maskTables(state) {
  const lines = state.src.split("\n");
  let columnCount = 0;
  for (const [number, line] of lines.entries()) {
    if (!line.includes("|")) columnCount = 0;
    else if (columnCount) lines[number] = maskRow(line, columnCount);
    else if (number && DELIMITER_ROW.test(line)) {
      columnCount = countCells(line);
      lines[number - 1] = maskRow(lines[number - 1], columnCount);
    }
  }
  state.src = lines.join("\n");
}

function unmask(state) {
  for (const token of state.tokens) {
    token.content = token.content.replaceAll(MASK, "|");
    token.info = token.info.replaceAll(MASK, "|");
  }
}

export function tableBars(parser) {
  parser.core.ruler.before("block", "mask_bars", maskTables);
  parser.core.ruler.after("block", "unmask_bars", unmask);
}
