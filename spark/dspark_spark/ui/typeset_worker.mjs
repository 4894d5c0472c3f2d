// The web worker that runs KaTeX and highlight.js. It answers each job with `nodes` or an `error`.

import hljs from "./highlight/highlight.min.mjs";
import "./katex/katex.min.js"; // defines `katex`
import { readMarkup } from "./markup.mjs";

const MAX_ELEMENTS = 10_000;
const KATEX_OPTIONS = { output: "html", trust: false, strict: "ignore", maxSize: 20 };
// With a macro or a count of columns, a few characters can take all of the tab's memory before the deadline.
const MACRO_DEFINITION = /\\(?:[gex]?def|(?:future)?let|(?:new|renew|provide)command)(?![a-zA-Z])/;
const UNBOUNDED_ENVIRONMENT = /\\begin(?!\{[a-zA-Z*]+\})|\\begin\{align(?:ed)?at\*?\}(?!\{\d\})/;

function renderFormula({ latex, isDisplay }) {
  if (MACRO_DEFINITION.test(latex)) throw new Error("It defines a macro.");
  if (UNBOUNDED_ENVIRONMENT.test(latex)) throw new Error("An environment has no plain name, or too many columns.");
  // In LaTeX, `%` would hide the rest of the line, but a model means per cent.
  const escaped = latex.replace(/(?<!\\)%/g, "\\%");
  return readMarkup(katex.renderToString(escaped, { ...KATEX_OPTIONS, displayMode: isDisplay }), MAX_ELEMENTS);
}

function highlightCode({ source, language }) {
  if (!hljs.getLanguage(language)) return [source];
  return readMarkup(hljs.highlight(source, { language }).value, MAX_ELEMENTS);
}

self.onmessage = ({ data: job }) => {
  try {
    self.postMessage({ nodes: job.latex ? renderFormula(job) : highlightCode(job) });
  } catch (error) {
    self.postMessage({ error: error.message });
  }
};
self.postMessage({}); // says that the libraries have loaded
