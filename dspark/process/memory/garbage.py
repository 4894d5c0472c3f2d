"""Tunes Python's garbage collector, so that it delays neither start-up nor decode steps.

Objects that are loaded at start-up are frozen (`gc.freeze`), so that collections skip them. Later their memory is moved
into transparent huge pages, which saves TLB misses in every decode step.
"""

import atexit
import gc
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain, islice

from dspark.process.memory import huge_pages

_DEFAULT_THRESHOLD = gc.get_threshold()
_LOADING_THRESHOLD = 20_000
"""The allocations between two collections while a command starts."""
HUGE_PAGES_DELAY_S = 20.0
"""The uptime after which objects move to huge pages. That takes 0.3 s of a core, which a short run cannot regain."""
_OBJECTS_PER_SAMPLE = 32
"""A huge page holds thousands of objects, so a sample of them finds every page that matters."""


@contextmanager
def defer_collection() -> Iterator[None]:
    """Collect rarely while a command starts, and skip the collection at exit. Wrap the whole command in this.

    Collecting would take a fifth of the import time, and as long again at exit.
    """
    atexit.register(_skip_final_collection)
    gc.set_threshold(_LOADING_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*_DEFAULT_THRESHOLD)


def age_existing_objects() -> None:
    """Move all objects to the oldest generation without a scan. Call it after imports, which leave little garbage."""
    if not gc.get_freeze_count():
        gc.freeze()
        gc.unfreeze()


@contextmanager
def importing() -> Iterator[None]:
    """Keep the collector from scanning the objects of a large import, which are no garbage."""
    gc.collect(0)  # earlier garbage must not grow old with them
    gc.disable()
    try:
        yield
    finally:
        age_existing_objects()
        gc.enable()


def _skip_final_collection() -> None:
    if "triton" not in sys.modules:  # its bindings print long leak warnings if objects stay frozen
        gc.freeze()


@contextmanager
def freeze_existing_objects() -> Iterator[None]:
    """Freeze all existing objects during the block, so that the collector scans only new ones.

    A full collection would walk through every module and the tokenizer, and stall all streams for 80 ms or more. The
    objects are unfrozen afterwards, because ranks that restart in this process must free their old model.
    """
    gc.set_threshold(*_DEFAULT_THRESHOLD)  # frequent collections are short
    gc.collect(1)
    huge_pages_timer = schedule_huge_pages(HUGE_PAGES_DELAY_S)
    gc.freeze()
    try:
        yield
    finally:
        huge_pages_timer.cancel()
        gc.unfreeze()


def collect_all() -> None:
    """Free all garbage, frozen or not, such as the weights of a model that was unloaded while serving."""
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()
    for _ in range(3):  # finalizers keep the weights alive through the first collections
        gc.collect()
    if was_frozen:
        gc.freeze()


def schedule_huge_pages(delay_s: float) -> threading.Timer:
    """Start a timer that asks Linux to put all objects into huge pages, unless those are switched off.

    A decode step touches objects all over the heap, after the forward pass has evicted their page tables from the CPU.
    """
    timer = threading.Timer(delay_s, _move_to_huge_pages)
    timer.daemon = True
    timer.start()
    return timer


def _move_to_huge_pages() -> None:
    """Find the pages of all objects, which takes too long for the start (30 ms), and collapse them."""
    if not huge_pages.are_offered():
        return
    was_frozen = gc.get_freeze_count() > 0
    gc.unfreeze()  # frozen objects are not listed
    # Written as one C call, so that it holds the GIL throughout: while the list of all objects exists, another
    # thread would fail to resize a tuple that it is building. `map(..., [None])` defers the call into that C call.
    addresses = list(map(id, islice(chain.from_iterable(map(gc.get_objects, [None])), 0, None, _OBJECTS_PER_SAMPLE)))
    if was_frozen:
        gc.freeze()
    huge_pages.collapse(addresses)
