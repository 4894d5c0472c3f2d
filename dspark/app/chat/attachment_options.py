"""Lets `--file` and `--image` take several paths, as when a shell has expanded `--image *.png`.

In `dspark run --file a.py b.py what is wrong`, the question is also given as bare words. So this module must tell the
paths from the words of the question.

Invariant: a file's path never becomes a word of the question. It is attached, taken as the model, or refused.
"""

import os
import re
from collections.abc import Sequence, Set
from itertools import dropwhile, takewhile
from pathlib import Path

from dspark.app.chat import attachments, typed_paths
from dspark.errors import UserError

_OPTIONS = ("--file", "--image")
_QUOTING_ADVICE = "If it is a word of the question, put the whole question in quotes."
_FILE_NAME = re.compile(r"\S*(\w\.[A-Za-z]\w*|[\w*.~][/\\][\w*.]\S*|[*?\]]\.\w+)|\.\w\S*")
"""A word that looks like a file's name: it has an extension, a slash or a wildcard, or begins with a dot."""


def repeat_for_following_paths(words: Sequence[str]) -> list[str]:
    """Return the command line with `--file` or `--image` repeated for each path that directly follows its value."""
    expanded_words: list[str] = []
    option = ""  # "--file" or "--image" if the previous word was a value of that option
    previous_word = ""
    for index, word in enumerate(words):
        if previous_word in _OPTIONS:
            option = previous_word
        elif word == "--":
            return [*expanded_words, *words[index:]]
        elif option and _is_further_attachment(word, previous_word.removeprefix(f"{option}=")):
            expanded_words.append(option)
        else:
            name, has_value, _ = word.partition("=")
            option = name if has_value and name in _OPTIONS else ""
        expanded_words.append(word)
        previous_word = word
    return expanded_words


def check_question(question_words: Sequence[str], attached: Sequence[str | Path], command_line: Sequence[str]) -> None:
    """Raise UserError if a path, even a mistyped one, would become a word of the question.

    `attached` has the paths of --file and --image. `command_line` has all arguments in the order they were typed.
    """
    attached_paths = {attachments.real_path(Path(path)) for path in attached}
    words_after_option = set(dropwhile(lambda word: word.partition("=")[0] not in _OPTIONS, command_line))
    intended_paths = _guess_intended_paths(question_words, words_after_option)
    for word in question_words:
        is_existing_path = bool(re.search(r"\w", word)) and typed_paths.exists_locally(word)  # not the / of `1 / 2`
        if not is_existing_path:
            if word in intended_paths:
                raise UserError(f"there is no file {word}: correct that name. {_QUOTING_ADVICE}")
        elif attachments.real_path(Path(word)) in attached_paths:
            continue
        elif word in words_after_option or not typed_paths.is_folder(word):
            raise UserError(
                f"{word} would not be attached: put files directly after --file or --image. {_QUOTING_ADVICE}"
            )


def _guess_intended_paths(question_words: Sequence[str], words_after_option: Set[str]) -> list[str]:
    """Return the words of the question that may be mistyped paths. The option is the first --file or --image."""
    following_words = [word for word in question_words if word in words_after_option]
    # If the question stands before the option, the words after the option are probably paths.
    if len(following_words) < len(question_words):
        return following_words
    # If the last word has spaces, it is the whole question in quotes, and the words before it are probably paths.
    if following_words and re.search(r"\s", following_words[-1]):
        return following_words[:-1]
    return list(takewhile(_FILE_NAME.fullmatch, following_words))


def _is_further_attachment(word: str, previous_path: str) -> bool:
    if typed_paths.is_network_path(word):
        # Guess, because a lookup would make Windows log in to that host. The // may also begin a pasted code comment.
        is_path = typed_paths.is_network_path(previous_path) or not re.search(r"\s", word)
        return is_path and not _is_model(word)
    return typed_paths.exists_locally(word) and not _is_model(word)


def _is_model(path: str) -> bool:
    """Return whether a path is a GGUF or a model's folder, which `run` takes after its options too."""
    if path.lower().endswith(".gguf"):
        return True
    folder = Path(os.path.expanduser(path))
    return os.path.isfile(folder / "config.json") or (os.path.isdir(folder) and any(folder.glob("*.gguf")))
