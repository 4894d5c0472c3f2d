"""Runs the *gateway*, the process that serves several models on one port, and stops its children at the end.

Each loaded model is a child process, its *model server*. The `catalog` looks models up, and the `pool` loads them.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from dspark.app import interrupts
from dspark.app.multi_model import announcement, cards, routes
from dspark.app.multi_model.catalog import ModelCatalog
from dspark.app.multi_model.discovery import ModelDiscovery, OfferedModel
from dspark.app.multi_model.model_server import STOP_TIMEOUT_S, ModelServer, server_arguments
from dspark.app.multi_model.options import ModelSection, MultiModelOptions
from dspark.app.multi_model.pool import ModelPool
from dspark.app.serving import endpoints
from dspark.process.memory import garbage
from dspark_proto.transports.settings_files import SettingsFile
from dspark_spark.requests.defaults import SamplingDefaults


def serve(
    options: MultiModelOptions,
    sections: Sequence[ModelSection],
    endpoint: endpoints.BoundEndpoint,
    *,
    arguments: Sequence[str],
    files: Mapping[str, SettingsFile],
    answers_folder: Path | None,
    load_deadline_s: float,
    fixed_contexts: cards.FixedContexts,
) -> None:
    """Serve at `endpoint`. Each model server repeats the command's `arguments`, and inherits the settings `files`."""

    def start_server(model: OfferedModel) -> ModelServer:
        return ModelServer(model, server_arguments(arguments, model, answers_folder), files, load_deadline_s)

    http = endpoint.http
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)
    if answers_folder:  # create it privately now. As the implicit parent of a model's folder, it would be public.
        with suppress(OSError):  # the model server explains the failure
            answers_folder.mkdir(0o700, parents=True)
    pool = ModelPool(options, start_server)
    catalog = ModelCatalog(ModelDiscovery(options, sections), pool)
    announcement.announce(catalog.discovery, catalog.scanned)
    settings = endpoints.endpoint_settings(http, SamplingDefaults(), {})
    app = routes.build_app(catalog, pool, settings, fixed_contexts, has_page=http.ui)
    try:
        with garbage.freeze_existing_objects():
            displayed_model_name = "the one that a request names"
            endpoints.listen(app, endpoint, displayed_model_name, is_alive=lambda: True)
    finally:
        with interrupts.ignored():
            servers = [model.server for model in pool.models.values() if model.server]
            for server in servers:
                server.stop()
            for server in servers:
                server.child.stop(STOP_TIMEOUT_S)
