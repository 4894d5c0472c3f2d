"""Encodes and decodes the file of a saved conversation.

The file is the JSON of a `ChatFileRecord` with a `version`. In format 1, which release 0.7.0 wrote, each attachment has
its content. In format 2 it has only its `digest`, under which `attachment_store.py` keeps the content. A file of a
later format is refused, and so is never rewritten.
"""

import json
from copy import replace
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import msgspec

from dspark.app.chat.attachments import AttachedImage, TextFile
from dspark.app.chat.history import ChatHistory
from dspark.errors import UserError

FORMAT_VERSION = 2
"""Raise this with any change to `ChatFileRecord` or to the classes in it, and keep reading the earlier formats."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ChatFileRecord:
    """The content of a file. `model` is the server's name of the model, and `target` its name for `dspark run`.

    Without a target, `path_digest` may identify the model by a digest of its path, which a local server has sent.
    `think` says whether reasoning is switched on.
    """

    model: str
    target: str | None = None
    path_digest: str | None = None
    think: bool | None = None
    history: ChatHistory

    def with_contents(self, contents: dict[str, str]) -> ChatFileRecord:
        """Return the record in which each attachment whose digest is in `contents` has that content."""

        def fill_image(image: AttachedImage) -> AttachedImage:
            return replace(image, url=contents[image.digest]) if image.digest in contents else image

        def fill_file(file: TextFile) -> TextFile:
            return replace(file, text=contents[file.digest]) if file.digest in contents else file

        turns = []
        for turn in self.history.turns:
            images = tuple(map(fill_image, turn.question.images))
            files = tuple(map(fill_file, turn.question.files))
            turns.append(replace(turn, question=replace(turn.question, images=images, files=files)))
        return replace(self, history=replace(self.history, turns=tuple(turns)))


def encode(record: ChatFileRecord) -> bytes:
    """Return the file of a record, without the contents of its attachments."""
    fields = asdict(record)
    for turn in fields["history"]["turns"]:
        for image in turn["question"]["images"]:
            del image["url"]
        for file in turn["question"]["files"]:
            del file["text"]
    text = json.dumps({"version": FORMAT_VERSION, **fields}, ensure_ascii=False, indent=2)
    return f"{text}\n".encode(errors="backslashreplace")  # a lone surrogate, as in a file's name, becomes JSON's escape


def decode(content: bytes, path: Path) -> ChatFileRecord:
    """Return the record in a file of any release. Raises UserError, which names `path`."""
    try:
        fields = msgspec.convert(_parse_json(content), dict)
        version = msgspec.convert(fields["version"], int)
        record = msgspec.convert(fields, ChatFileRecord) if version <= FORMAT_VERSION else None
    except KeyError:
        raise UserError(f"{path} is not a saved conversation: it has no version") from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise UserError(f"{path} is damaged: {error}") from None
    if record is None:
        raise UserError(f"{path} was saved by a later release, in format {version}: upgrade dspark to read it")
    if not 0 <= record.history.dropped_turns <= len(record.history.turns):
        raise UserError(f"{path} is damaged: dropped_turns must lie between 0 and the number of turns")
    return record


def _parse_json(content: bytes) -> Any:
    try:
        # A file of format 1 can have hundreds of MiB, which `json` would first copy into a string of 1 to 4 times that.
        return msgspec.json.decode(content)
    except msgspec.DecodeError, UnicodeDecodeError:
        return json.loads(content)  # it also reads UTF-16, a byte order mark and a lone surrogate
