"""Checks the options that open the trainer's routes. It imports nothing heavy, so that a mistake shows at once."""

import os
from collections.abc import Sequence
from pathlib import Path

from dspark.errors import UserError
from dspark.process.access.api_keys import key_digests, read_api_keys
from dspark.process.files.user_folders import expand_home
from dspark.startup.settings import HttpOptions


def check_options(http: HttpOptions, *, has_port: bool) -> None:
    """Raise UserError unless --weights-dir is off, or is a folder whose routes have keys of their own.

    A server without a port needs no key, since its only client is its parent.
    """
    key_file = http.weights_key_file
    if http.weights_dir is not None:
        check_folder(http.weights_dir)
        if not has_port:
            return
    check_pairing(has_folder=http.weights_dir is not None, has_key_file=key_file is not None)
    if key_file is not None:
        check_keys(key_file, [*(http.api_key or ()), *(read_api_keys(http.api_key_file) if http.api_key_file else ())])


def check_pairing(*, has_folder: bool, has_key_file: bool) -> None:
    """Raise UserError if a server has only one of --weights-dir and --weights-key-file."""
    if has_key_file and not has_folder:
        raise UserError("--weights-key-file has no effect without --weights-dir: give both, or neither")
    if has_folder and not has_key_file:
        raise UserError("--weights-dir needs a key for the trainer: put a long random one in a --weights-key-file")


def check_folder(folder: Path) -> None:
    """Raise UserError unless the value of --weights-dir is a folder."""
    if not os.path.isdir(expand_home(folder)):
        raise UserError("it is no folder", option="--weights-dir", value=folder, remedy="create it")


def check_keys(key_file: Path, api_keys: Sequence[str]) -> None:
    """Raise UserError unless the trainer's file has keys, none of which an ordinary client has."""
    if not set(key_digests(read_api_keys(key_file, "--weights-key-file"))).isdisjoint(key_digests(api_keys)):
        remedy = "give the trainer a key that no other client has"
        raise UserError("it has an API key", option="--weights-key-file", value=key_file, remedy=remedy)
