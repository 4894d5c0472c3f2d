"""The role of the server of one `dspark run`. It shares that terminal, so it must not print during an answer."""

import io
import logging
from contextlib import redirect_stdout
from copy import replace

from dspark.app.roles import single
from dspark.app.roles.request import ServeRequest
from dspark.process.children import link

logger = logging.getLogger(__name__)

_WARNING_PREFIXES = ("warning:", "this machine's GPU")
"""The beginnings of those start-up lines that even a script's user must see."""


def run(request: ServeRequest) -> None:
    request.context.with_resource(redirect_stdout(_StdoutToParent()))
    startup = single.ServerStartup(request, request.options.http)
    startup.endpoint = replace(startup.endpoint, on_ready=_silence_warnings, prints_ready_lines=False)
    startup.shares_gpu = True  # one user's chat needs no large KV cache
    startup.choose_model()
    startup.configure_process()
    startup.serve()


class _StdoutToParent(io.StringIO):
    """A standard output that sends each line to the parent, which decides whether to show it."""

    def write(self, text: str) -> int:
        for line in filter(None, text.splitlines()):
            link.send(link.ChildEvent.NOTICE, text=line, is_warning=line.startswith(_WARNING_PREFIXES))
        return len(text)


def _silence_warnings() -> None:
    """Drop warnings, which would land in the middle of an answer. The chat itself reports a drafter that is down."""
    if not logger.isEnabledFor(logging.INFO):
        logging.disable(logging.WARNING)
