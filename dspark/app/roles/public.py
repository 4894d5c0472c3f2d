"""What the roles with a public port share: their record for other commands, and their paired machines."""

import os
from copy import replace

from dspark import system
from dspark.app import console
from dspark.app.instances import lifetime, registry
from dspark.app.pairing.network import store_folder
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import endpoints, ports
from dspark.errors import UserError
from dspark.process.access import status_token
from dspark.startup.settings import JoiningOptions


def register(request: ServeRequest, endpoint: endpoints.BoundEndpoint, target: str | None) -> endpoints.BoundEndpoint:
    """Let `run`, `status`, `logs` and `stop` find this server, and return an endpoint that reports its readiness.

    `target` is None for a server of several models.
    """
    http = endpoint.http
    port = ports.bound_port(endpoint.sockets)
    key_file = endpoints.key_file_for_clients(http)
    models_dir = request.context.params.get("models_dir")
    record = registry.InstanceRecord(
        pid=os.getpid(),
        port=port,
        url=endpoints.local_url(http.host, port),
        target=registry.SEVERAL_MODELS if target is None else registry.canonical_name(target),
        listens_on_all_ipv4=any(listener.getsockname()[0] == "0.0.0.0" for listener in endpoint.sockets),
        has_several_models=target is None,
        models_dir=os.path.abspath(models_dir) if models_dir else None,
        api_key_file=str(key_file.absolute()) if key_file else None,
        has_key_from_variable=endpoints.has_key_from_variable(http),
        process_identity=system.identify_process(os.getpid()) or "",
        shutdown_timeout_s=http.shutdown_timeout,
        status_token=status_token.for_this_process(),
    )
    mark_ready = request.context.with_resource(lifetime.registered(record, request.options.background_folder))
    return replace(endpoint, on_ready=mark_ready)


def has_pairings() -> bool:
    """Return whether any machine has paired with this server through `dspark join`."""
    if store_folder.is_missing(store_folder.default_folder()):
        return False
    from dspark.app.pairing.network.store import PairingStore

    try:
        return bool(PairingStore().pairings("guest"))
    except UserError:
        return True  # the attempt to listen then tells the user what is wrong with the stored pairings


def warn_of_unused_pairings(request: ServeRequest, circumstance: str) -> None:
    """Warn if machines are paired, which this role cannot use. `circumstance` ends the sentence."""
    if request.options.joining.join_listen != JoiningOptions.OFF and has_pairings():
        console.say(f"warning: paired machines are not used {circumstance}")
