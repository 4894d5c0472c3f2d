"""Makes usage errors of the conformance commands exit with 5 instead of the usual 2.

In `dspark conformance`, 2 means that the tested peer breaks a SHOULD requirement. The error messages stay the same.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import typer

from dspark.app.options.help_pages import PlainHelpGroup
from dspark.errors import UserError

USAGE: Final = 5
"""A copy of `dspark_proto.conformance.ExitCode.USAGE`, which avoids importing the harness."""

_UsageError: Final[Any] = typer.BadParameter.__mro__[1]
"""The base class of the parser's usage errors, which typer does not export."""


@contextmanager
def _usage_exit_code() -> Iterator[None]:
    try:
        yield
    except _UsageError as error:
        error.exit_code = USAGE
        raise
    except UserError as error:
        typer.echo(f"dspark: {error}", err=True)
        raise typer.Exit(USAGE) from None


class ConformanceGroup(PlainHelpGroup):
    """The command group `dspark conformance`, whose usage errors exit with `USAGE`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with _usage_exit_code():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with _usage_exit_code():
            return super().invoke(ctx)
