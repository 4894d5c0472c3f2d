"""Converts the `Offer` of a guest into the speeds and limits that the planner uses."""

from dspark.app.pairing.compute import control
from dspark.app.pairing.compute.layouts import MeasuredGuest
from dspark.app.pairing.compute.probes import LinkSpeed, MachineSpeed
from dspark.startup.memory_use import GIB, count_usable_bytes


def read_offer(name: str, key: bytes, offer: control.Offer, link: LinkSpeed, host_speed: MachineSpeed) -> MeasuredGuest:
    """Return the guest that has made `offer`, with its memory, its disk space and its speeds relative to the host."""
    usable_bytes = count_usable_bytes(offer.free_bytes)
    if offer.cache_bytes <= offer.free_disk_bytes:
        disk_note = f"`dspark join` has --cache-gib {offer.cache_bytes / GIB:g} there: give it more"
    else:
        free_gib = offer.free_disk_bytes / GIB
        disk_note = f"its disk has room for {free_gib:.2f} GiB: free some disk space, or set HF_ASSETS_CACHE"
    return MeasuredGuest(
        name=name,
        key=key,
        decode_speed=offer.weights_per_s / host_speed.weights_per_s,
        prefill_speed=offer.products_per_s / host_speed.products_per_s,
        link=link,
        usable_bytes=usable_bytes,
        margin_bytes=offer.free_bytes - usable_bytes,
        is_memory_capped=offer.is_memory_capped,
        disk_bytes=offer.disk_bytes,
        disk_note=disk_note,
        has_sparse_files=offer.has_sparse_files,
    )
