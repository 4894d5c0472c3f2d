"""Names the prefix cache's files on disk, so that a prompt's longest stored prefix is found without reading a file.

A *text* is the prompt and the answer of a request. Its KV entries and its *taps* (the hidden states that a drafter
reads) are stored in files of one *piece* (`TRANSFER_BLOCK` tokens) each, so a growing chat adds only its new pieces.
A recurrent state has its own file.

Each block of 16 tokens in a file has a *key*: a hash of the folder's secret, the file format, the weights, the KV
layout, the cache salt and all tokens so far. A file is named `KIND-START-HEX`, where HEX holds the first bytes of each
of its keys. So the names alone tell how much of a prompt is stored.

A hit may also end where an image does, within a block. That piece then has a second file, whose last key covers the
tokens up to the image's end.

Keys and names are a stored format. Any change to them turns existing files into misses.
"""

from hashlib import blake2b
from typing import NamedTuple

from dspark.models.saved import TRANSFER_BLOCK
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedText, round_down
from dspark_spark.engine.cache.prefix_files import MAGIC, PrefixFiles

# The kinds of files. These strings are part of their names and keys.
KV = "rows"
TAPS = "taps"
STATE = "state"

_KEY_BYTES = 16
_KEY_BYTES_IN_NAME = 4


class PrefixFile(NamedTuple):
    """A file that covers the positions [start, end). A state's file covers the last `BLOCK` tokens before it."""

    kind: str
    start: int
    end: int
    name: str
    keys: bytes


class PrefixNames:
    """Names the files of one target, and finds those that the folder has.

    `layout` is the target's fingerprint of its KV format and arithmetic. `tap_layers` lists the layers that the drafter
    reads. `earlier` names the files of an earlier layout. Such files are found too, but no new file gets such a name.
    """

    def __init__(
        self, files: PrefixFiles, layout: str, hit_alignment: int, tap_layers: str, earlier: PrefixNames | None = None
    ) -> None:
        self._files = files
        self._earlier = earlier
        fingerprint = f"{MAGIC.hex()} {files.weights} {layout} {hit_alignment}"
        self._secrets = {
            kind: blake2b(f"{kind} {layers} {fingerprint}".encode(), key=files.secret).digest()
            for kind, layers in {KV: "", STATE: "", TAPS: tap_layers}.items()
        }

    def name_file(self, kind: str, text: CachedText, start: int, end: int) -> PrefixFile:
        """Return the name and the keys that a file with these positions of the text would have."""
        hashes = [text.hash_prefix(position) for position in (*range(start + BLOCK, end, BLOCK), end)]
        keys = [blake2b(prefix, key=self._secrets[kind], digest_size=_KEY_BYTES).digest() for prefix in hashes]
        name = f"{kind}-{start}-" + "".join(key[:_KEY_BYTES_IN_NAME].hex() for key in keys)
        return PrefixFile(kind, start, end, name, b"".join(keys))

    def find_file(self, kind: str, text: CachedText, start: int, end: int) -> PrefixFile:
        """Return the stored file that matches most of these positions, cut to the match. A miss has no `keys`."""
        stored_file = self._find_in_current_layout(kind, text, start, end)
        if stored_file.end == end or self._earlier is None:
            return stored_file
        return max(stored_file, self._earlier.find_file(kind, text, start, end), key=lambda file: file.end)

    def _find_in_current_layout(self, kind: str, text: CachedText, start: int, end: int) -> PrefixFile:
        stored_file = self._match_name(self.name_file(kind, text, start, end))
        # The match may continue to the end of an image within the next block.
        for image_end in reversed(text.images.list_image_ends(stored_file.end, min(end, stored_file.end + BLOCK) - 1)):
            up_to_image = self._match_name(self.name_file(kind, text, start, image_end))
            if up_to_image.end == image_end:
                return up_to_image
        return stored_file

    def find_chain(self, kind: str, text: CachedText, position: int, end: int) -> list[PrefixFile]:
        """Return stored files that cover the text without a gap, from `position` as far towards `end` as they go."""
        chain: list[PrefixFile] = []
        while position < end:
            piece_start = round_down(position, TRANSFER_BLOCK)
            piece_end = min(end, piece_start + TRANSFER_BLOCK)
            # A file of taps starts where a drafter's context did, which may be at any block.
            starts = range(piece_start, position + 1, BLOCK) if kind == TAPS else [piece_start]
            candidates = (self.find_file(kind, text, start, piece_end) for start in starts)
            longest_file = max(candidates, key=lambda file: file.end if file.keys else 0)
            if longest_file.end <= position:
                break
            chain.append(longest_file)
            if longest_file.end % TRANSFER_BLOCK:
                break
            position = longest_file.end
        return chain

    def find_stored_states(self, text: CachedText) -> dict[int, str]:
        starts = (start for start in self._files.list_starts(STATE) if start + BLOCK <= text.cached_tokens)
        files = (self.find_file(STATE, text, start, start + BLOCK) for start in starts)
        return {file.end: file.name for file in files if file.keys}

    def _match_name(self, wanted_file: PrefixFile) -> PrefixFile:
        """Return the stored file whose name has most of the keys of `wanted_file`, cut to the matching keys."""
        name, common_characters = self._files.match(wanted_file.name)
        hex_start = wanted_file.name.rindex("-") + 1
        key_count = max(0, common_characters - hex_start) // (2 * _KEY_BYTES_IN_NAME)
        end = min(wanted_file.end, wanted_file.start + BLOCK * key_count)
        return wanted_file._replace(end=end, name=name, keys=wanted_file.keys[: _KEY_BYTES * key_count])
