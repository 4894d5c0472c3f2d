"""What a process loads at its start stays: the collector of cycles leaves it out, and it lies in huge pages."""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain

from dspark.process import huge_pages

_USUAL_THRESHOLD = gc.get_threshold()
_LOADING_THRESHOLD = 20_000


@contextmanager
def whole_process() -> Iterator[None]:
    """Around all that a command does. Collecting would take a fifth of its imports' time, and again at the exit."""
    atexit.register(_leave_to_the_system)
    gc.set_threshold(_LOADING_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*_USUAL_THRESHOLD)


def _leave_to_the_system() -> None:
    if "triton" not in sys.modules:  # whose bindings print pages about leaks where objects stay frozen
        gc.freeze()


@contextmanager
def only_new_objects() -> Iterator[None]:
    """A full collection would walk through every module and the tokenizer, and stop all streams for 80 ms or more.

    Afterwards it sees everything again, since a rank group that starts anew must free its old model.
    """
    gc.set_threshold(*_USUAL_THRESHOLD)  # short collections, between rounds
    gc.collect(1)
    into_huge_pages()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def into_huge_pages() -> None:
    """Ask Linux to put Python's objects into huge pages, unless those are switched off.

    A round touches objects all over the heap, after a pass has pushed their page tables out of every cache.
    """
    if huge_pages.are_offered():
        # All in one call, so that no other thread runs meanwhile: a tuple that it makes cannot grow while we hold it.
        huge_pages.collapse(list(map(id, chain.from_iterable(map(gc.get_objects, [None])))))
