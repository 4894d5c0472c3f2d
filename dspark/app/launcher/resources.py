"""Checks whether a host has the GPUs, VRAM and RAM for its roles, from the facts that `inspection` reports.

A *role* is one process of the cluster. The launcher runs this check before it starts any, so that it fails early.
Only a lower bound of the weights is counted, so a role that fails here could not start.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from dspark.app.launcher.cluster import LENDER, WORKER, ClusterSpec, ReplicaSpec
from dspark.app.launcher.role_commands import ClusterLayout
from dspark.process.hardware import nvidia
from dspark_proto.transports.memlock import REMEDY

OK = "ok"
WARN = "warn"
FAIL = "FAIL"
GIB = 1 << 30
Facts = dict[str, Any]


class Finding(NamedTuple):
    check: str
    message: str
    verdict: str  # OK, WARN or FAIL


def findings(layout: ClusterLayout, host: str, facts: Facts, running: Collection[str] = ()) -> Iterator[Finding]:
    """Yield the findings of a host. The replicas named in `running` have their memory already."""
    cluster = layout.cluster
    cards = facts["cards"]  # the GPUs as nvidia-smi lists them
    ram_bytes = 0.0
    weights_by_card: defaultdict[int, list[tuple[str, float]]] = defaultdict(list)
    for replica, rank in cluster.ranks_on(host):
        if replica.name in running:
            continue
        service = replica.service
        weight_bytes = count_weight_bytes(replica, facts["services"][replica.service.name])
        yield from _check_shm_and_memlock(cluster, replica, facts)
        if not service.on_gpu:
            ram_bytes += weight_bytes
            continue
        visible_gpus = cluster.visible_gpus(service, host)
        gpu_names = facts["visible"] if visible_gpus is None else nvidia.names_in(visible_gpus)
        device_index = (service.option("--device") or "").partition(":")[2]
        if len(gpu_names) < replica.ranks.count(host):
            yield Finding("gpus", f"{len(gpu_names)} found: each rank of {replica.name} needs its own", FAIL)
        elif device_index.isdecimal() and int(device_index) >= len(gpu_names):
            text = f"{len(gpu_names)} found, and {replica.name} asks for cuda:{device_index}: give `device: cuda`"
            yield Finding("gpus", text, FAIL)
        else:
            index = int(device_index) if device_index.isdecimal() else layout.gpu_index(replica, rank) % len(gpu_names)
            gpu_name = gpu_names[index]
            # A MIG partition is not listed among the cards, and is not checked.
            for card_index in (card_index for card_index, card in enumerate(cards) if _is_named(card, gpu_name)):
                if cards[card_index]["free"] is None:  # it reports no VRAM, as with unified memory
                    ram_bytes += weight_bytes
                else:
                    weights_by_card[card_index].append((replica.name, weight_bytes))
    yield from (_check_vram(cards[card_index], roles, cards) for card_index, roles in sorted(weights_by_card.items()))
    text = f"{facts['memory'] / GIB:.1f} GiB available, weights take at least {ram_bytes / GIB:.1f}"
    yield Finding("memory", text, OK if ram_bytes < facts["memory"] else FAIL)


def count_weight_bytes(replica: ReplicaSpec, service_facts: Facts) -> float:
    """Return a lower bound of the bytes of weights that one rank holds."""
    service = replica.service
    if service.kind == LENDER or service.is_spread:  # layers are divided only at start-up
        return 0
    is_resized = any(word == "-q" or "quantization" in word or "offload" in word for word in service.args)
    if service.original_target or is_resized:
        return 0  # vLLM keeps less on the GPU than the inspected files hold
    files = service_facts["drafters"].values() if service.kind == WORKER else [service_facts["target"]]
    if service.on_gpu:
        return float(sum(file.get("gpu_bytes", 0) for file in files) / len(replica.ranks))
    quantized_fraction = {"int8": 0.25, "int4": 0.125}.get(service.option("--quantization") or "", 1.0)
    return float(quantized_fraction * sum(file.get("bytes", 0) for file in files) / len(replica.ranks))


def _is_named(card: Facts, name: str) -> bool:
    return name == card["index"] or (name.startswith("GPU-") and card["uuid"].startswith(name))


def _check_vram(card: Facts, roles: list[tuple[str, float]], cards: list[Facts]) -> Finding:
    needed_bytes = sum(weight_bytes for _, weight_bytes in roles)
    names = ", ".join(name for name, _ in roles)
    free_gib = card["free"] / GIB
    text = f"GPU {card['index']} has {free_gib:.1f} GiB free, {names} at least {needed_bytes / GIB:.1f} of weights"
    if needed_bytes < card["free"]:
        return Finding("gpus", text, OK)
    # CUDA orders cards by speed and nvidia-smi by bus, so with mixed cards the role may get another card.
    may_fit = any(other["total"] != card["total"] and needed_bytes < (other["free"] or 0) for other in cards)
    return Finding("gpus", f"{text}: free the GPU, give more ranks, or take a smaller model", WARN if may_fit else FAIL)


def _check_shm_and_memlock(cluster: ClusterSpec, replica: ReplicaSpec, facts: Facts) -> Iterator[Finding]:
    service = replica.service
    sharded_on_gpu = service.on_gpu and len(replica.ranks) > 1
    if sharded_on_gpu and (facts["shared_memory"] or GIB) < GIB:
        yield Finding("memory", "/dev/shm has less than 1 GiB free: NCCL may need more", WARN)
    if (cluster.uses_ucx(service) or sharded_on_gpu) and 0 <= facts["memlock"] < GIB:
        yield Finding("memory", f"memlock is {facts['memlock'] // 1024} KiB, and RDMA needs more: {REMEDY}", WARN)
