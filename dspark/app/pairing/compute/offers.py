"""Converts the `Offer` of a paired machine (a *guest*) into the memory and disk limits that the planner uses."""

from typing import TypedDict

from dspark.app.pairing.compute import control
from dspark.startup.memory_use import GIB, count_usable_bytes


class OfferedResources(TypedDict):
    """The fields of a `MeasuredGuest` that follow from its offer alone."""

    usable_bytes: float
    margin_bytes: float
    is_memory_capped: bool
    disk_bytes: float
    disk_note: str
    has_sparse_files: bool


def read_offer(offer: control.Offer) -> OfferedResources:
    """Return the memory and the disk space that a guest offers."""
    usable_bytes = count_usable_bytes(offer.free_bytes)
    if offer.cache_bytes <= offer.free_disk_bytes:
        disk_note = f"`dspark join` has --cache-gib {offer.cache_bytes / GIB:g} there: give it more"
    else:
        free_gib = offer.free_disk_bytes / GIB
        disk_note = f"its disk has room for {free_gib:.2f} GiB: free some disk space, or set HF_ASSETS_CACHE"
    return OfferedResources(
        usable_bytes=usable_bytes,
        margin_bytes=offer.free_bytes - usable_bytes,
        is_memory_capped=offer.is_memory_capped,
        disk_bytes=offer.disk_bytes,
        disk_note=disk_note,
        has_sparse_files=offer.has_sparse_files,
    )
