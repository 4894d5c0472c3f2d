"""Finds the replicas on Kubernetes, where DNS lists the ready pods of each group's headless Service."""

import asyncio
import itertools
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from dspark.app.router.fleet import ReplicaFleet
from dspark_proto.transports.endpoint import Address

INTERVAL_S = 1.0


async def follow_services(fleet: ReplicaFleet, service_urls: Sequence[str], family: socket.AddressFamily) -> None:
    """Keep a replica for each address of these SCHEME://SERVICE.NAMESPACE:PORT, until this task is cancelled."""
    domain = _read_cluster_domain()
    urls_by_service: dict[str, list[str]] = {}
    backend_id_by_url: dict[str, int] = {}
    while True:
        for service_url in service_urls:
            if (found := await _resolve(service_url, domain, family)) is not None:
                urls_by_service[service_url] = found
        urls = [url for found in urls_by_service.values() for url in found]
        backend_id_by_url = {url: backend_id for url, backend_id in backend_id_by_url.items() if url in urls}
        taken_ids = set(backend_id_by_url.values())
        free_ids = (backend_id for backend_id in itertools.count() if backend_id not in taken_ids)
        backend_id_by_url |= {url: next(free_ids) for url in urls if url not in backend_id_by_url}
        fleet.set_replicas((backend_id, url) for url, backend_id in backend_id_by_url.items())
        await asyncio.sleep(INTERVAL_S)


async def _resolve(service_url: str, domain: str, family: socket.AddressFamily) -> list[str] | None:
    """Return the URLs of a Service's pods, or None while DNS fails. The known replicas then stay."""
    parts = urlsplit(service_url)
    name = f"{parts.hostname}.{domain}."
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, family=family, type=socket.SOCK_STREAM)
    except OSError as error:
        return [] if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA) else None
    return sorted({str(Address(parts.scheme, str(address[0]), parts.port or 80)) for *_, address in found})


def _read_cluster_domain() -> str:
    """Return the domain of Services. With the search list, a Service without pods would be looked up outside."""
    listed = re.search(r"^search\b.*?[ \t](svc\.\S+)", Path("/etc/resolv.conf").read_text("utf-8"), re.MULTILINE)
    return listed[1].rstrip(".") if listed else "svc.cluster.local"
