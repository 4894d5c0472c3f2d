"""The role of one replica of `dspark serve --data-parallel-size`, whose port only its router uses."""

import sys
from copy import replace

from dspark.app.roles import single
from dspark.app.roles.request import ServeRequest
from dspark.process.children import link
from dspark.process.memory import host_memory


def run(request: ServeRequest) -> None:
    assert request.options.replica_ram_bytes is not None
    host_memory.assign_share(request.options.replica_ram_bytes)
    startup = single.ServerStartup(request, request.options.http)
    interruption = link.watch_for_interruption(sys.stdin.fileno())
    startup.endpoint = replace(startup.endpoint, prints_ready_lines=False, interruption=interruption)
    startup.choose_model()
    startup.configure_process()
    startup.serve_language_or_embedding_model()
