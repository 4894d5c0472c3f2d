"""The XML notations that the tests of tool arguments use, and a grammar compiler whose tokens cross their tags."""

from copy import replace

from dspark.sampling.guidance import GrammarCompiler
from dspark.sampling.schemas.tags import Tags
from dspark.sampling.schemas.xml_values import PATTERNS_BY_KIND
from dspark_spark.chat.tools.formats import MUSE, QWEN3_CODER

DSML = "\uff5cDSML\uff5c"
TYPED = (('true">', ("string",)), ('false">', tuple(PATTERNS_BY_KIND)))
TAGS = {
    "xml": replace(QWEN3_CODER.tags, outer_end=""),
    "qwen": QWEN3_CODER.tags,
    "glm": Tags("<arg_key>", "</arg_key>", "</arg_value>", "</tool_call>", "\n<arg_value>"),
    "dsml": Tags(f'<{DSML}parameter name="', '" string="', f"</{DSML}parameter>", f"</{DSML}invoke>", "", TYPED),
    "atem": MUSE.tags,
    "cdata": Tags("<k=", ">", "</k>", "</f>", has_python_values=True, has_cdata=True),
}
TAGS_WITH_TOKENS = Tags("<k=", '<|"|>', '<|"|>', "</f>")
"""Tags in which keys and values end with a special token."""
END, QUOTE = 256, 257
ENDS = [text.encode() for tags in TAGS.values() for text in (tags.key_end, tags.value_end, tags.end, DSML)]
ENDS += [f"{tags.value_end}\n".encode() for tags in TAGS.values()]
SLIPS = [
    f"{tag}\n{following}".encode()
    for tags in TAGS.values()
    for tag in ("", tags.value_end.strip(), tags.value_end[:-1] + "1> ")
    for following in (tags.key_start, tags.end + tags.outer_end)
]
WORDS = [b"\n</parameter>\n", b"\n</parameter", b"null", b"True", b"12", b'<|"|', b">\n", b"<![CDATA[", b"]]>", *ENDS]
PIECES = [*(bytes([byte]) for byte in range(256)), b"", b"", *WORDS, *SLIPS]


class Vocabulary:
    eos_ids = (END,)

    def encode(self, text):
        return list(text.encode())

    def decode_bytes(self, ids):
        return b"".join(PIECES[token] for token in ids)


COMPILER = GrammarCompiler(Vocabulary(), len(PIECES))
