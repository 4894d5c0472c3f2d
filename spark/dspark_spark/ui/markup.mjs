// Parses the markup that KaTeX and highlight.js write, since the page's security policy forbids parsing strings as HTML.
// Only tags and attributes that can neither run nor load anything are accepted, whatever the libraries produce.

const TAGS = new Set(["span", "svg", "path", "line"]);
const ATTRIBUTES = new Set("class style width height viewBox preserveAspectRatio d x1 x2 y1 y2 stroke-width".split(" "));
const ENTITIES = { "&amp;": "&", "&lt;": "<", "&gt;": ">", "&quot;": '"', "&#x27;": "'" };
const MAX_DEPTH = 120;

const decodeEntities = (text) => text.replace(/&[#\w]+;/g, (entity) => ENTITIES[entity] ?? entity);

function readAttributes(text) {
  const pairs = [...text.matchAll(/([\w:-]+)=(["'])(.*?)\2/gs)].map(([, name, , value]) => [name, decodeEntities(value)]);
  return Object.fromEntries(pairs.filter(([name]) => ATTRIBUTES.has(name)));
}

// Returns a list of strings and of nodes with `tag`, `attributes` and `children`.
// Throws at any other tag, and at a tree so large or deep that its layout would hold up the page.
export function readMarkup(markup, maxElements) {
  const openNodes = [{ children: [] }];
  let elements = 0;
  for (const [text, endSlash, tag, attributes] of markup.matchAll(/<(\/?)(\w+)([^>]*)>|[^<]+/g)) {
    if (!tag) openNodes.at(-1).children.push(decodeEntities(text));
    else if (endSlash) openNodes.pop();
    else {
      elements++;
      if (!TAGS.has(tag)) throw new Error(`<${tag}> is not allowed.`);
      if (elements > maxElements || openNodes.length > MAX_DEPTH) throw new Error("It is too large.");
      const node = { tag, attributes: readAttributes(attributes), children: [] };
      openNodes.at(-1).children.push(node);
      if (!attributes.endsWith("/")) openNodes.push(node);
    }
  }
  return openNodes[0].children;
}
