"""Reads the images and text files that the user attaches to a question in the terminal chat.

A saved conversation records only each attachment's digest, and `attachment_store` keeps the content.
"""

import base64
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dspark.app import console
from dspark.app.chat import piped_text, typed_paths
from dspark.app.chat.attachment_store import compute_digest
from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home


@dataclass(frozen=True, slots=True)
class AttachedImage:
    """An attached image: the `real_path` of its file, its content as a data URL, and the digest of that URL.

    The content is empty if a saved conversation names a digest whose file is lost.
    """

    path: str
    url: str = field(default="", repr=False)
    digest: str = ""

    def __post_init__(self) -> None:
        if self.url:
            object.__setattr__(self, "digest", compute_digest(self.url))


@dataclass(frozen=True, slots=True)
class TextFile:
    """An attached text file: its name without the folder, its decoded content, and the digest of that text.

    The content is empty if a saved conversation names a digest whose file is lost.
    """

    name: str
    text: str = field(default="", repr=False)
    digest: str = ""

    def __post_init__(self) -> None:
        if self.text:
            object.__setattr__(self, "digest", compute_digest(self.text))

    def as_markdown(self) -> str:
        """Return the file as the model gets it, in a code fence that no line of the text can close."""
        longest_backticks = max(re.findall("``+", self.text), key=len, default="``")
        fence = longest_backticks + "`"
        return f"File: {self.name}\n{fence}\n{self.text}\n{fence}"


def real_path(path: Path) -> str:
    """Return a path that is the same however the user has spelled it."""
    return os.path.realpath(os.path.expanduser(path))


def read_image(path: Path) -> AttachedImage:
    """Read an image file. Raises UserError for a file that no server would take."""
    # Questions without images need not wait for Pillow and numpy.
    from dspark.images.decoding import check_file
    from dspark.images.formats import MAX_FILE_BYTES
    from dspark.images.interface import ImageError

    _refuse_folder(path)
    try:
        with expand_home(path).open("rb") as file_handle:
            image_bytes = file_handle.read(MAX_FILE_BYTES + 1)
        media_type = check_file(image_bytes)
    except OSError as error:
        raise UserError(f"the image {path} cannot be read: {error.strerror}") from None
    except (ImageError, ValueError) as error:  # the second is for a null character
        raise UserError(f"the image {path} cannot be used: {error}") from None
    return AttachedImage(real_path(path), f"data:{media_type};base64,{base64.b64encode(image_bytes).decode()}")


def read_text_files(paths: Sequence[Path], encoding: str | None) -> list[TextFile]:
    """Read text files in `encoding`, or else in each file's detected encoding. Raises UserError.

    An empty file is left out with a note, since a pattern often matches an `__init__.py`. It is an error if all
    files are empty. Files of the same name keep their folders, so that the model can tell them apart.
    """
    texts = [(path, _read_text(path, encoding)) for path in paths]
    name_counts = Counter(path.name for path in set(paths))
    labels = {path: path.as_posix() if name_counts[path.name] > 1 else path.name for path in paths}
    files = [TextFile(labels[path], text.rstrip("\n")) for path, text in texts if text.strip()]
    if paths and not files:
        raise UserError(f"the file {paths[0]} is empty" + (", and so are the others" if len(paths) > 1 else ""))
    for path, text in texts:
        if not text.strip():
            console.note(f"the file {path} is empty, so it is not sent")
    return files


def _read_text(path: Path, encoding: str | None) -> str:
    _refuse_folder(path)
    try:
        with expand_home(path).open("rb") as file:
            raw = file.read(piped_text.MAX_INPUT_BYTES + 1)
    except OSError as error:
        raise UserError(f"the file {path} cannot be read: {error.strerror}") from None
    except ValueError as error:  # a null character
        raise UserError(f"the file {path} cannot be read: {error}") from None
    return piped_text.decode(raw, encoding, source=f"the file {path}")


def _refuse_folder(path: Path) -> None:
    if typed_paths.is_folder(str(path)):
        raise UserError(f"{path} is a folder, which cannot be attached: name only files, as with a pattern *.py")
