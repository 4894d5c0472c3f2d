"""The role of `dspark serve --data-parallel-size`, which starts this command again for each replica."""

from dspark.app import systems
from dspark.app.roles import public, single
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import default_pair
from dspark.startup.settings import HttpOptions, ModelOptions


def run(request: ServeRequest) -> None:
    replica_count = request.options.data_parallel_size
    systems.need_posix(f"--data-parallel-size {replica_count}")
    from dspark.app.data_parallel import preparation, supervisor  # Windows cannot import the launcher

    public.warn_of_unused_pairings(request, "with --data-parallel-size")
    startup = single.ServerStartup(request, request.options.http, lets_machines_join=False)
    startup.choose_model()
    deployment = preparation.Deployment(
        replica_count=replica_count,
        model=startup.model,
        place=request.place,
        speculative=request.speculative,
        local_workers=startup.worker_count,
        names_workers=startup.verifier_options.has_user_workers,
        draft_shortlist=startup.verifier_options.drafting.draft_shortlist,
        logs=request.options.logs,
    )
    supervisor.serve(
        deployment,
        public.register(request, startup.endpoint, startup.model.target),
        [*_pass_generated_key(request, startup.endpoint.http), *_repeat_arguments(request, startup.model)],
        request.read_settings_files(),
        request.options.remembering.answers_folder,
    )


def _pass_generated_key(request: ServeRequest, http: HttpOptions) -> list[str]:
    """Return the option that gives replicas a generated API key. They check keys, but generate none on loopback."""
    is_generated = http.api_key_file is not None and request.options.http.api_key_file is None
    return [f"--api-key-file={http.api_key_file}"] if is_generated else []


def _repeat_arguments(request: ServeRequest, model: ModelOptions) -> list[str]:
    """Return this command's arguments for the replicas, with the fallback model if the default one was replaced."""
    is_named = request.is_given("model") or request.is_given("target")
    if is_named or model.target == default_pair.TARGET:
        return request.arguments
    return ["--target", model.target, *request.arguments]
