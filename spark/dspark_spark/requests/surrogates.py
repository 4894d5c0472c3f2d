"""Replaces lone UTF-16 surrogates in JSON. JavaScript and Java produce them when they cut a text within an emoji.

No tokenizer accepts them, and `control_text` relies on there being none. Each becomes U+FFFD.
"""

import re
from collections.abc import Callable

_ESCAPED_SURROGATE = rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}"
_ESCAPED_PAIR = rb"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
# An escaped backslash is matched too, so that the letters after it are not taken for an escape.
_ESCAPES = re.compile(rb"\\\\|%b|(%b)" % (_ESCAPED_PAIR, _ESCAPED_SURROGATE))
_UTF8_SURROGATE = re.compile(rb"\xed[\xa0-\xbf][\x80-\xbf]")


def replace_lone_surrogates(text: bytes) -> bytes:
    """Replace the lone surrogates in JSON `text`, whether they are escaped or encoded like characters."""
    escaped = _substitute(_UTF8_SURROGATE, lambda half: b"\\u%x" % ord(half[0].decode("utf-8", "surrogatepass")), text)
    return _substitute(_ESCAPES, lambda found: rb"\ufffd" if found[1] else found[0], escaped)


def _substitute(pattern: re.Pattern[bytes], replace: Callable[[re.Match[bytes]], bytes], text: bytes) -> bytes:
    """Return `pattern.sub(replace, text)` with less memory. `re.sub` holds about 200 bytes for each match."""
    result = bytearray()
    position = 0
    for found in pattern.finditer(text):
        result += text[position : found.start()] + replace(found)
        position = found.end()
    return bytes(result + text[position:])
