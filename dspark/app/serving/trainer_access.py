"""Checks the options that open the trainer's routes. It imports nothing heavy, so that a mistake shows at once."""

import os

from dspark.errors import UserError
from dspark.process.access.api_keys import key_digests, read_api_keys
from dspark.process.files.user_folders import expand_home
from dspark.startup.settings import HttpOptions


def check_options(http: HttpOptions, *, has_port: bool) -> None:
    """Raise UserError unless --weights-dir is off, or is a folder whose routes have keys of their own.

    A server without a port needs no key, since its only client is its parent.
    """
    key_file = http.weights_key_file
    if http.weights_dir is None:
        if key_file is not None:
            raise UserError("--weights-key-file has no effect without --weights-dir: give both, or neither")
        return
    if not os.path.isdir(expand_home(http.weights_dir)):
        raise UserError("it is no folder", option="--weights-dir", value=http.weights_dir, remedy="create it")
    if not has_port:
        return
    if key_file is None:
        raise UserError("--weights-dir needs a key for the trainer: put a long random one in a --weights-key-file")
    api_keys = [*(http.api_key or ()), *(read_api_keys(http.api_key_file) if http.api_key_file else ())]
    if not set(key_digests(read_api_keys(key_file, "--weights-key-file"))).isdisjoint(key_digests(api_keys)):
        remedy = "give the trainer a key that no other client has"
        raise UserError("it has an API key", option="--weights-key-file", value=key_file, remedy=remedy)
