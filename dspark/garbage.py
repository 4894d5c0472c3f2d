"""Keeps Python's collector of cycles away from what a server has loaded at its start."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def only_new_objects() -> Iterator[None]:
    """A full collection would walk through every module and the tokenizer, and stop all streams for 80 ms or more.

    Afterwards it sees everything again, since a rank group that starts anew must free its old model.
    """
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
