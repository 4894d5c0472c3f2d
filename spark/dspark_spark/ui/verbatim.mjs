// A markdown-it plugin that keeps paths, globs, regular expressions and code in prose as they were written.
// A sign such as `*`, `_` or `\` counts as markup only where it is unlikely to be anything else, since a stray sign
// misleads less than a missing one. Emphasis needs no space beside it, which Chinese, Japanese and Korean do not have.
// dspark/app/chat/verbatim.py has the same rules for the terminal, and explains them. Both are tested against
// tests/support/markdown_examples.toml.

const { raw } = String;
const CONTEXT_CHARACTERS = 100; // how far the rules look to either side of a sign, which keeps their time linear
const HERE = "\0"; // replaces the sign under test in the text that the patterns see; the parser's input never has it

// Digits, and the Latin, Greek and Cyrillic letters. Other scripts put emphasis directly beside their letters.
const OPERAND = "[A-Za-z0-9°²³\u00c0-\u052f]";
const NOT_ASCII = raw`[^\s!-~]`;
const OPENING_BRACKET = raw`[(\[{（「『【《]`;
const CLOSING_BRACKET = raw`[)\]}）」』】》]`;
const DIMENSION = "[长長宽寬高厚深底縦横幅]"; // length, width, height and the like, in Chinese and Japanese
const RANGE = "[!^]?(?:a-z|A-Z|[0-9]-[0-9]|a-f)"; // the start of a character class, after its bracket
// Punctuation that begins no glob: an ellipsis, a formula, a name such as .NET, or a number.
const START_OF_PROSE = raw`\.\.\.|\\\(|\.[A-Z]|[-+~.][0-9]`;

const anyOf = (...patterns) => new RegExp(patterns.join("|"));

const NEVER_MARKUP = [
  `"${HERE}"|'${HERE}'|“${HERE}”|‘${HERE}’`, // "*"
  raw`[/\\]${HERE}[/\\]`, // src/**/test
];
const NEVER_OPENS = [...NEVER_MARKUP, raw`\\${HERE}`, raw`${HERE}(\s|${CLOSING_BRACKET}|[,;，。、])`];
const NEVER_CLOSES = [...NEVER_MARKUP, raw`(\s|${OPENING_BRACKET})${HERE}`];
const SINGLE_NEVER_MARKUP = [
  raw`[A-Za-z0-9]\([^()\n]*${HERE}`, // among the arguments of a function
  `[0-9]${NOT_ASCII}{1,2}${HERE}[0-9]`, // 5米*3米
  `${DIMENSION}${HERE}${DIMENSION}`, // 长*宽*高
];
const SINGLE_CANNOT_OPEN = anyOf(
  ...NEVER_OPENS,
  ...SINGLE_NEVER_MARKUP,
  raw`(${OPERAND}|[)\]}?+%]|(?<!\.\.)\.|[^*]\*|(?<![A-Za-z*]\*)/)${HERE}`, // a*b, [a-z]*, *_test, src/*, but not *a*/*b*
  raw`${HERE}(?!${START_OF_PROSE})[-./\\?!:=|>+^%&_~]`, // *.py, *~
  raw`${HERE}\[${RANGE}`, // *[0-9]
  raw`${NOT_ASCII}${HERE}[0-9.]+\*`, // 单价*2*数量
  raw`${HERE}args(?![A-Za-z*])`,
  raw`(\s-[-A-Za-z]+ |=)["']${HERE}`, // -name "*test*"
);
const SINGLE_CANNOT_CLOSE = anyOf(
  ...NEVER_CLOSES,
  ...SINGLE_NEVER_MARKUP,
  raw`([/\\_]|\s\.|\\[a-z])${HERE}`, // src/*, test_*, .*, \d*
  raw`([,;(] ?|const )(char|int|void|float|double)${HERE}`, // a declaration, but not *an int*
  raw`${HERE}(?![²³])(\.?${OPERAND}|[(\\$]|/(?!\*+[A-Za-z]))`, // a*b, test*.py, test*/, but not *a*/*b*
);
const DOUBLE_CANNOT_OPEN = anyOf(
  ...NEVER_OPENS,
  raw`(${OPERAND}|[)\]])${HERE}(${OPERAND}|[!-~])`, // 2**3
  raw`${HERE}/(?![^*]*[^\s/*]\*\*)`, // **/build/**, but not **/etc/hosts**
  raw`${HERE}kwargs(?![A-Za-z*])`,
);
const DOUBLE_CANNOT_CLOSE = anyOf(...NEVER_CLOSES, raw`(?![.:!?])(${OPERAND}|[!-~])${HERE}${OPERAND}`);
// The end of bold words within a word, where two asterisks would otherwise be a power.
const BOLD_START_OF_WORD = anyOf(
  raw`(?<!${OPERAND})\*\*${OPERAND}+${HERE}${OPERAND}`, // **S**ingle, **Python**3
  raw`(?<!${OPERAND})\*\*(${OPERAND}|[ %\x60'-])+${HERE}(?![0-9])${OPERAND}`, // **hot dog**s
);
const SNAKE_CASE_NAME = new RegExp(`${HERE}[A-Za-z0-9]+_[A-Za-z0-9]`); // the first underscore of `_GNU_SOURCE`
const TILDES_CANNOT_OPEN = anyOf(...NEVER_OPENS);
const TILDES_CANNOT_CLOSE = anyOf(...NEVER_CLOSES);

// The places where a backslash is an escape. Any other may belong to a path, as in `src\_build`, or to a command.
const ESCAPE = anyOf(
  raw`(^|\n) ?[0-9]*${HERE}[-+*.)>#]\s`, // the start of a line that is no list, quote or heading
  raw`${HERE}[*_~]\\[*_~]|\\[*_~]${HERE}[*_~]`, // \*\*
  raw`(?<!${OPERAND})${HERE}[*_~][^\s\\.,]([^\\\n]*[^\s\\])?\\[*_~](?!${OPERAND})`, // the first of \*a pair\*
  raw`(?<!${OPERAND})\\[*_~][^\s\\.,]([^\\\n]*[^\s\\])?${HERE}[*_~](?!${OPERAND})`, // and the second
  raw`${HERE}<[^\\\n]+\\>|\\<[^\\\n]+${HERE}>`, // \<b\>
  raw`${HERE}\$[0-9]|[0-9] ?${HERE}[*<>~] ?[0-9]`, // a price, or a sign between numbers
  raw`${OPERAND}${HERE}[#!](?!${OPERAND})|\s${HERE}#${OPERAND}`, // C\#, \#1
  raw`${HERE}\x60`, // the backtick would pair with that of the next code
);
const PATH_OR_REGEX = anyOf(
  raw`(\\[^*_$#\x60~<>]|[\[^])\S*${HERE}`, // the same word has another backslash, or a sign of a regular expression
  raw`${HERE}\S*(\\[^*_$#\x60~<>]|[\[^+])`,
  raw`['"/](${HERE}<|\\<[^\\]*${HERE}>)`, // grep '\<word\>'
  raw`${HERE}(\*\\)?\*\.[A-Za-z*]`, // src\*.py, src\*\*.py
  raw`(^|[^A-Za-z])[A-Za-z]:(\\.*)?${HERE}`, // after a drive, on the same line because a path may have spaces
  raw`(\\\\[A-Za-z].*|%|\s[.~]+)${HERE}`, // \\server, %TEMP%, ..
);
// A backslash, with the next character if that would start markup. Emphasis and code may end after a path.
const LITERAL_BACKSLASH = /\\[\\[\]$&]?/y;

const LITERAL_BRACKET = new RegExp(
  anyOf(
    raw`(?<=[A-Za-z0-9\]]|[A-Za-z0-9_]_)\[(?![^[\]]*\]\(https?://)`, // calls[0](x)
    raw`\[(?=${RANGE}|[&=]?\])(?![^[\]]*\]\(https?://)`, // [a-z](x), or a lambda of C++
    raw`\[(?=[^[\]]*\]\([^[)]*(\\|&#?[A-Za-z0-9]+;))`, // the parser would decode an escape or entity in a link's target
  ),
  "y",
);
// The target of a link, unlike the group in `[ab](x|y)`.
const ADDRESS = /^([A-Za-z]+:|[#/]|\.\.?\/|[^\s.*+?|/]+[./]|[^*+?|]+$)/;
const CRONTAB_FIELD = raw`(\*|[0-9][-,0-9]*)(/[0-9]+)?`;
// A comparison, Python's prompt or a line of a crontab, which would become a quote, a list or a rule.
// Two asterisks side by side tell a crontab from the list item `* 2 * 3 * 4`.
const LINE_OF_CODE = new RegExp(raw`>=|>>> |(\* ){4}\S|(?=[-*/,0-9 ]*\* \*)\*( ${CRONTAB_FIELD}){4} \S`, "y");

// Returns the surroundings of a piece of the text, with HERE in its place. A space stands for the text's ends.
function contextOf(text, start, end) {
  const before = text.slice(Math.max(start - CONTEXT_CHARACTERS, 0), start);
  return ` ${before}${HERE}${text.slice(end, end + CONTEXT_CHARACTERS)} `;
}

// Returns whether a run of `*`, `_` or `~` can open a style, and whether it can close one.
function judgeMarkers(markers, context) {
  const lacks = (...patterns) => !patterns.some((pattern) => pattern.test(context));
  if (markers === "*") return [lacks(SINGLE_CANNOT_OPEN), lacks(SINGLE_CANNOT_CLOSE)];
  if (markers === "_") return [lacks(SINGLE_CANNOT_OPEN, SNAKE_CASE_NAME), lacks(SINGLE_CANNOT_CLOSE)];
  if (markers[0] === "_") return [false, false]; // `__init__` is code
  // Two tildes are no operator and no glob.
  if (markers[0] === "~") return [lacks(TILDES_CANNOT_OPEN), lacks(TILDES_CANNOT_CLOSE)];
  return [lacks(DOUBLE_CANNOT_OPEN), lacks(DOUBLE_CANNOT_CLOSE) || !lacks(BOLD_START_OF_WORD)];
}

// Overrides markdown-it's decision (`scanned`) on whether a run of markers can open or close a style.
function rescanMarkers(text, start, scanned) {
  const { length } = scanned;
  let [canOpen, canClose] = judgeMarkers(text.slice(start, start + length), contextOf(text, start, start + length));
  // The parser knows that an underscore within a word of any script is no markup.
  if (text[start] === "_") {
    canOpen &&= scanned.can_open;
    canClose &&= scanned.can_close;
  }
  return { can_open: canOpen, can_close: canClose, length };
}

function takeAsText(pattern, state, silent) {
  pattern.lastIndex = state.pos;
  const [found] = pattern.exec(state.src) ?? [];
  if (!found || pattern.lastIndex > state.posMax) return false;
  if (!silent) state.pending += found;
  state.pos += found.length;
  return true;
}

function readBackslash(state, silent) {
  if (state.src[state.pos] !== "\\") return false;
  const context = contextOf(state.src, state.pos, state.pos + 1);
  const isEscape = ESCAPE.test(context) && !PATH_OR_REGEX.test(context);
  return !isEscape && takeAsText(LITERAL_BACKSLASH, state, silent);
}

// The plugin for formulas must have been added before.
export function verbatim(parser) {
  parser.inline.State = class extends parser.inline.State {
    scanDelims(start, canSplitWord) {
      return rescanMarkers(this.src, start, super.scanDelims(start, canSplitWord));
    }
  };
  parser.inline.ruler.before("escape", "literal_backslash", readBackslash);
  parser.inline.ruler.before("link", "literal_bracket", (state, silent) => takeAsText(LITERAL_BRACKET, state, silent));
  parser.validateLink = (target) => ADDRESS.test(target);
  const paragraph = parser.block.ruler.getRules("").at(-1);
  parser.block.ruler.before("blockquote", "line_of_code", (state, line, endLine) => {
    LINE_OF_CODE.lastIndex = state.bMarks[line] + state.tShift[line];
    return LINE_OF_CODE.test(state.src) && paragraph(state, line, endLine);
  });
}
