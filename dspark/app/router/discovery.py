"""Finds the router's replicas on Kubernetes, where DNS lists the ready pods of each headless Service."""

import asyncio
import itertools
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from dspark.app.router.control import RoutedModel
from dspark.app.router.models import RouterModels
from dspark_proto.transports.endpoint import Address

INTERVAL_S = 1.0


async def follow_services(
    router: RouterModels, service_urls: Sequence[str], models: Sequence[RoutedModel], family: socket.AddressFamily
) -> None:
    """Keep the router's replicas equal to the pods of these Services (SCHEME://SERVICE.NAMESPACE:PORT) forever.

    The `urls` of the `models` are those of their Services.
    """
    domain = _read_cluster_domain()
    urls_by_service: dict[str, list[str]] = {}
    backend_id_by_url: dict[str, int] = {}
    while True:
        for service_url in service_urls:
            if (pod_urls := await _resolve(service_url, domain, family)) is not None:
                urls_by_service[service_url] = pod_urls
        urls = [url for pod_urls in urls_by_service.values() for url in pod_urls]
        # A pod keeps its backend id, and a new pod gets the lowest free id.
        backend_id_by_url = {url: backend_id for url, backend_id in backend_id_by_url.items() if url in urls}
        taken_ids = set(backend_id_by_url.values())
        free_ids = (backend_id for backend_id in itertools.count() if backend_id not in taken_ids)
        backend_id_by_url |= {url: next(free_ids) for url in urls if url not in backend_id_by_url}
        models_with_pods = [
            RoutedModel(
                names=model["names"],
                urls=[url for service_url in model["urls"] for url in urls_by_service.get(service_url, ())],
            )
            for model in models
        ]
        router.set_replicas(((backend_id, url) for url, backend_id in backend_id_by_url.items()), models_with_pods)
        await asyncio.sleep(INTERVAL_S)


async def _resolve(service_url: str, domain: str, family: socket.AddressFamily) -> list[str] | None:
    """Return the URLs of a Service's pods, or None while DNS fails. The known replicas then stay."""
    parts = urlsplit(service_url)
    name = f"{parts.hostname}.{domain}."
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(name, None, family=family, type=socket.SOCK_STREAM)
    except OSError as error:
        return [] if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA) else None
    return sorted({str(Address(parts.scheme, str(address[0]), parts.port or 80)) for *_, address in address_infos})


def _read_cluster_domain() -> str:
    """Return the Services' DNS domain. Without it, the name of an empty Service would be tried in outside domains."""
    match = re.search(r"^search\b.*?[ \t](svc\.\S+)", Path("/etc/resolv.conf").read_text("utf-8"), re.MULTILINE)
    return match[1].rstrip(".") if match else "svc.cluster.local"
