// A markdown-it plugin that finds LaTeX before Markdown's escapes, emphasis and lists can change it.
// It makes tokens of the type "formula". Dollar signs in prices and shell variables stay text.

const ENVIRONMENT = String.raw`(?:equation|align|aligned|alignat|gather|gathered|cases|array|[pbBvV]?matrix)\*?`;
// The lengths are bounded, so that many openings without an end take linear time.
const FORMS = [
  { pattern: /\\\(((?:\\[^()]|[^\\]){1,4000})\\\)/y, isDisplay: false },
  { pattern: /\\\[((?:\\[^[\]]|[^\\]){1,4000})\\\]/y, isDisplay: true },
  { pattern: new RegExp(String.raw`(\\begin\{(${ENVIRONMENT})\}[^]{1,4000}?\\end\{\2\})`, "y"), isDisplay: true },
  { pattern: /(?<!\$)\$\$((?:\\[^]|[^\\$`]){1,4000})\$\$(?!\$)/y, isDisplay: true },
  // No word touches the dollar signs from outside, as in `US$5`, `$5-$10` and `$HOME/$USER`, except in `$n$th`.
  { pattern: /(?<![\w$])\$(?!\s)((?:\\.|[^\\$`\n]){1,4000})(?<![\s(])\$(?=th\b|[^\w${(]|$)/y, isDisplay: false },
  // Qwen writes `$ x $`, while a price has a number beside its sign, as in `5 $` and `$ 5`.
  { pattern: /(?<![\w$]|\d )\$ ((?:\\.|[^\\$`\n]){1,4000}) \$(?![\w${(]| \d)/y, isDisplay: false },
];
// A regular expression has `\(`, `\[` and `$` too. These signs tell it from a formula.
const SIGNS_OF_REGEX = [
  /(?<!\\)\\[dwsDW](?![A-Za-z])/, // \d
  /(?<!\.)\.[*+][?)\\$]/, // .* at the end of a group, but not the ellipsis of 1+...+n
  /(?<!^\\)\[\^(?!\{)/, // [^x], but not a superscript
  /\[(?:a-z|A-Z|0-9)(?:a-[fz]|A-[FZ]|0-9|\\[a-z]|[^A-Za-z0-9\]]){0,40}\]/, // a whole character class, unlike [0-99]
  /^\$[,;]/, // the end of one pattern in a list
];
// A command such as \frac proves LaTeX despite these signs. Most that begin with \b are left out: that is a word boundary.
const LATEX_COMMAND = /\\(?:[ac-z][A-Za-z]+|begin|beta|binom|boxed)/;
const START_OF_REGEX = /(?:\^|\bs\/)$/;
// Code spans and other escapes are matched only to skip them.
const DISPLAY_DELIMITERS = new RegExp(String.raw`\x60[^\x60]*\x60|\$+|\\(?:begin|end)\{${ENVIRONMENT}\}|\\.`, "g");
const LONE_OPENING = /^(?:\$\$|\\\[|\\begin\{.*\})$/;
const MAX_LINES_AFTER_GAP = 40;

function looksLikeRegex(text) {
  return !LATEX_COMMAND.test(text) && SIGNS_OF_REGEX.some((sign) => sign.test(text));
}

// Tells a formula from the words or punctuation between two prices.
function looksLikeMaths(text) {
  if (/[\\^_=<>]/.test(text)) return true;
  const hasOperand = /[\p{L}\d+]/u.test(text);
  // Letters side by side are a product in `ax + by`, but a word if they are many, or no operator follows them.
  const hasWord = /\p{L}{2}\s+[^-+\s]|\p{L}{4}[\s:]|\s\p{L}{4}|\s(?:to|or|and)\s|\p{Script=Han}/u.test(text);
  return hasOperand && !hasWord;
}

// Returns the `match` and `isDisplay` of a formula that begins exactly at `start` and ends by `end`, or null.
function matchFormula(text, start, end) {
  if (!"$\\".includes(text[start]) || START_OF_REGEX.test(text.slice(Math.max(start - 3, 0), start))) return null;
  for (const { pattern, isDisplay } of FORMS) {
    pattern.lastIndex = start;
    const match = pattern.exec(text);
    if (!match || pattern.lastIndex > end || looksLikeRegex(match[0])) continue;
    if (text[start] !== "$" || looksLikeMaths(match[0].replaceAll("$", ""))) return { match, isDisplay };
  }
  return null;
}

// Yields the matches of the formulas in one line of text.
export function* findFormulas(text) {
  let end = 0;
  for (const { index } of text.matchAll(/\$|\\./g)) {
    const { match } = (index >= end && matchFormula(text, index, text.length)) || {};
    if (!match) continue;
    yield match;
    end = index + match[0].length;
  }
}

function readFormula(state, silent) {
  const { match, isDisplay } = matchFormula(state.src, state.pos, state.posMax) ?? {};
  if (!match) return false;
  const [source, latex] = match;
  if (!silent) Object.assign(state.push("formula", "", 0), { content: source, meta: { latex, isDisplay } });
  state.pos += source.length;
  return true;
}

// Returns the closing delimiter of the display formula that is open after this line, or null. `closer` is that before it.
function closerAfter(line, closer) {
  for (const [delimiter] of line.matchAll(DISPLAY_DELIMITERS)) {
    if (delimiter === closer) closer = null;
    else if (delimiter === "$$") closer ??= "$$";
    else if (delimiter === "\\[") closer ??= "\\]";
    else if (delimiter.startsWith("\\begin")) closer ??= delimiter.replace("begin", "end");
  }
  return closer;
}

// Returns whether a formula that is open at an empty line ends soon after it.
function closesAfterGap(state, emptyLine, endLine, closer) {
  const horizon = emptyLine + MAX_LINES_AFTER_GAP;
  for (let line = emptyLine; line < Math.min(endLine, horizon); line++) {
    if (state.isEmpty(line)) continue;
    const text = state.getLines(line, line + 1, 0, false).trim();
    if (state.sCount[line] < state.blkIndent || text.startsWith("```")) return false;
    if (!closerAfter(text, closer)) return true;
  }
  const mayStillClose = state.bMarks.length - 1 <= horizon;
  if (mayStillClose) state.env.undecidedLine = Math.min(state.env.undecidedLine, emptyLine);
  return false;
}

// Reads a paragraph with a formula of several lines, in which `- x` starts no list and `=` underlines no heading.
// A stray opening must not swallow the answer. So a code fence always ends the paragraph, and so does an empty line,
// unless the opening has a line to itself and the formula ends soon.
function readParagraph(state, firstLine, endLine) {
  const interrupters = state.md.block.ruler.getRules("paragraph");
  let closer = null;
  let hasFormula = false;
  let mayHaveGaps = false;
  let line = firstLine;
  for (; line < endLine; line++) {
    if (state.isEmpty(line)) {
      if (closer && mayHaveGaps && closesAfterGap(state, line, endLine, closer)) continue;
      break;
    }
    const text = state.getLines(line, line + 1, 0, false).trim();
    const leavesListItem = state.sCount[line] < Math.min(state.blkIndent, state.sCount[line - 1]);
    const isInFormula = closer && !leavesListItem && !text.startsWith("```");
    const startsBlock = () => /^(=+|-+)$/.test(text) || interrupters.some((rule) => rule(state, line, endLine, true));
    if (line > firstLine && !isInFormula && startsBlock()) break;
    if (!closer) mayHaveGaps = LONE_OPENING.test(text);
    closer = closerAfter(text, closer);
    hasFormula ||= Boolean(closer);
  }
  if (!hasFormula) return false;
  const map = [firstLine, line];
  const content = state.getLines(firstLine, line, state.blkIndent, false).trim();
  state.push("paragraph_open", "p", 1).map = map;
  Object.assign(state.push("inline", "", 0), { content, map, children: [] });
  state.push("paragraph_close", "p", -1);
  state.line = line;
  return true;
}

export function formulas(parser) {
  parser.inline.ruler.before("escape", "formula", readFormula);
  parser.block.ruler.before("lheading", "formula_paragraph", readParagraph);
}
