"""Runs the gateway until a signal, and then stops its model servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.diagnostics import model_table
from dspark.app.instances import registry
from dspark.app.multi_model import discovery, routes
from dspark.app.multi_model.catalog import Catalog
from dspark.app.multi_model.discovery import OfferedModel
from dspark.app.multi_model.model_server import STOP_TIMEOUT_S, ModelServer, server_arguments
from dspark.app.multi_model.options import ModelSection, SeveralModels
from dspark.app.multi_model.pool import ModelPool
from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.process import child_processes, garbage
from dspark_proto.transports.settings_files import SettingsFile
from dspark_spark.requests.defaults import SamplingDefaults


def serve(
    options: SeveralModels,
    sections: Sequence[ModelSection],
    endpoint: endpoints.Endpoint,
    *,
    arguments: Sequence[str],
    files: Mapping[str, SettingsFile],
    answers_folder: Path | None,
    load_deadline_s: float,
) -> None:
    """Serve at `endpoint`. Each model server repeats the command's `arguments`, and inherits the settings `files`."""

    def start_server(model: OfferedModel) -> ModelServer:
        if instance:
            model_table.publish_names(instance.folder, list(pool.models))
        return ModelServer(model, server_arguments(arguments, model, answers_folder), files, load_deadline_s)

    instance = registry.find_this_server()
    http = endpoint.http
    endpoints.check_sampling_options(http.generation_config, http.override_generation_config)
    if answers_folder:  # as the parent of a model's folder, it would be created readable by all
        with suppress(OSError):  # the model server explains the failure
            answers_folder.mkdir(0o700, parents=True)
    pool = ModelPool(options, start_server)
    catalog = Catalog(lambda: discovery.scan(options, sections), pool)
    _check_sections(sections, catalog.models)
    _announce(catalog.models, options)
    app = routes.build_app(catalog, pool, endpoints.endpoint_settings(http, SamplingDefaults(), {}), has_page=http.ui)
    try:
        with garbage.freeze_existing_objects():
            endpoints.listen(app, endpoint, "the one that a request names", is_alive=lambda: True)
    finally:
        with interrupts.ignored():
            servers = [model.server for model in pool.models.values() if model.server]
            for server in servers:
                server.terminate()
            for server in servers:
                child_processes.wait_or_kill(server.process, STOP_TIMEOUT_S)


def _check_sections(sections: Sequence[ModelSection], models: Sequence[OfferedModel]) -> None:
    """Refuse an ambiguous section, and warn of one without a model, which may be on a disk that is not mounted."""
    for section in sections:
        name = section.target or section.name
        targets = [model.target for model in models if model.section is section]
        if len(targets) > 1:
            raise UserError(f"--config: {name} stands for several models: give {' or '.join(targets)} as its `target`")
        if not targets:
            say(f"warning: --config: {name} names no model on this machine: correct it, or run `dspark pull`")


def _announce(models: Sequence[OfferedModel], options: SeveralModels) -> None:
    names = [name for model in models for name in set(model.names)]
    for name in sorted({name for name in names if names.count(name) > 1}):
        targets = " and ".join(model.target for model in models if name in model.names)
        say(f"warning: the name {name} is refused, because it stands for {targets}: rename one of them")
    if models:
        say("these models are loaded on request:", *sorted({f"  {model.name}" for model in models}))
    elif options.models_dir:
        say(f"warning: there is no model yet: put GGUFs or model folders into {options.models_dir}")
    else:
        say("warning: there is no model yet: `dspark pull MODEL` downloads one, and `dspark ls --suggest` names some")
