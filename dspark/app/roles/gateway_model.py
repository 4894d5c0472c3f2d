"""Runs `dspark serve` as the child that serves one model for a multi-model server (the *gateway*).

The child plans its memory, and the gateway evicts other models until the plan fits. Only then does the child load. Its
checks come first, so that nothing is evicted for a model that cannot start.
"""

from contextlib import suppress
from copy import replace

from dspark.app.multi_model import gateway_link
from dspark.app.multi_model.fitting import MemoryFit, TrialPlanner
from dspark.app.roles import single
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import model_setup, start_checks
from dspark.models.config import EmbeddingModelError
from dspark.process.memory import host_memory
from dspark.startup.described_target import DescribedTarget


def run(request: ServeRequest) -> None:
    """Wait until the gateway has made room for the model, then load it and serve it through the gateway."""
    gateway = gateway_link.GatewayLink(request.options.http)
    startup = single.ServerStartup(
        request, gateway_link.without_access_rules(request.options.http), transport=gateway.serve
    )
    startup.endpoint = replace(startup.endpoint, checks_model_names=False)
    startup.configure_process()
    with suppress(EmbeddingModelError):  # raised as soon as the model turns out to be an embedding model
        startup.serve(_wait_for_memory(startup, gateway))
        return
    _serve_embeddings(startup, gateway)


def _serve_embeddings(startup: single.ServerStartup, gateway: gateway_link.GatewayLink) -> None:
    """Serve an embedding model. No other model is evicted to free VRAM for it, since it can run on the CPU."""
    from dspark.app.serving.embedding_server import PROCESS_BYTES

    server = startup.open_embedding_server()
    model = None

    def plan() -> MemoryFit:
        nonlocal model
        model = server.plan()
        peak_ram_bytes = PROCESS_BYTES + model.ram_bytes
        return MemoryFit(peak_ram_bytes <= host_memory.free_bytes(), peak_ram_bytes, uses_vram=bool(model.gpus))

    gateway.wait_for_memory(plan)
    server.serve(startup.endpoint, model)


def _wait_for_memory(startup: single.ServerStartup, gateway: gateway_link.GatewayLink) -> DescribedTarget:
    """Run the start-up checks, plan the memory whenever the gateway asks, and return the target of the last plan."""
    planner = TrialPlanner(
        options=startup.rank_options,
        speculative=startup.request.speculative,
        place=startup.request.place,
        workers=startup.worker_count,
        names_workers=startup.verifier_options.has_user_workers,
        draft_shortlist=startup.verifier_options.drafting.draft_shortlist,
        draft_block_size=startup.verifier_options.drafting.draft_block_size,
        worker_only_option=startup.verifier_options.worker_only_option,
    )
    target: DescribedTarget | None = None

    def plan() -> MemoryFit:
        nonlocal target
        is_first_plan = target is None
        # The target is described again for each plan, since choosing its backend measures the free VRAM.
        target = model_setup.describe(startup.rank_options, startup.request.place)
        pair = planner.choose_pair(target)
        fit = planner.plan(pair)
        if is_first_plan:
            start_checks.check(
                pair, startup.request.place, startup.rank_options, startup.verifier_options, startup.endpoint.http
            )
        return fit

    gateway.wait_for_memory(plan)
    assert target is not None
    return target
