"""The `dspark` command: its entry point, and the table of the modules that implement its subcommands.

Nothing heavy is imported before a command runs: `--help` answers at once, and torch is imported only after the OpenMP
settings are in place (see `dspark.app.serving.process_setup`). The *laboratory* is the set of further commands for
dspark's developers, which only a checkout has.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dspark import __version__, system
from dspark.app import interrupts, laboratory
from dspark.app.options import help_pages
from dspark.errors import CommandFailedExit, DeviceFailedError, GroupBrokenError, HungError, UserError
from dspark.process.children import handover, link
from dspark.process.files import temporary_folder
from dspark.process.installation import packages
from dspark.process.memory import garbage
from dspark.process.output import logs, streams
from dspark.startup.settings.common import Engine, Json, validate_device

if TYPE_CHECKING:
    from dspark.app.serving.endpoints import Transport

COMMAND_MODULES = {
    "dspark.app.commands.serving": ("serve", "spark", "worker"),
    "dspark.app.commands.chatting": ("run", "chat"),
    "dspark.app.commands.storage": ("pull", "ls", "rm", "hf"),
    "dspark.app.commands.pairing": ("join", "pairings"),
    "dspark.app.commands.check": ("check",),
    "dspark.app.commands.training": ("train", "export"),
    "dspark.app.commands.cluster": ("launch", "apply", "status", "logs", "stop", "restart"),
    "dspark.app.commands.plan": ("plan",),
    "dspark.app.commands.outline": ("outline",),
    "dspark.app.commands.install": ("install",),
    "dspark.offline.run_batch.command": ("run-batch",),
    "dspark.bench.commands": ("bench",),
    "dspark.soak.command": ("soak",),
    "dspark.conformance.commands": ("conformance",),
}
"""The modules that register commands, and the names of those commands."""
TORCH_SETUP = "DSPARK_ADDS_TORCH_TO"
"""The environment variable by which `make serve` names a virtual environment to install torch into, if it is needed."""
_COMMAND_HINTS = {
    **dict.fromkeys(("top", "ps", "watch"), "`dspark status --watch` shows a server's workers live"),
    "help": "`dspark --help` lists the commands, and `dspark COMMAND --help` explains one",
    "start": "`dspark serve -d` starts a server in the background",
    "completion": "`dspark --install-completion` sets up your shell",
}
"""The advice for commands that users may expect, and that dspark lacks."""


class RootCommandGroup(help_pages.PlainHelpGroup):
    """The `dspark` group. It loads a command on demand, so that no process pays for importing all the others."""

    _commands: dict[str, Any]
    _has_all_commands = False

    @property
    def commands(self) -> Any:
        if not self._has_all_commands:
            from_modules = {name: self._load(name) for names in COMMAND_MODULES.values() for name in names}
            self._commands = from_modules | self._commands
            if register := laboratory.find("commands"):
                self._commands |= _build_commands(register)
            self._has_all_commands = True
        return self._commands

    @commands.setter
    def commands(self, commands: Any) -> None:
        self._commands = dict(commands)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name in _COMMAND_HINTS and not ctx.resilient_parsing:
            raise UserError(f"there is no command {cmd_name!r}: {_COMMAND_HINTS[cmd_name]}")
        return self._load(cmd_name) or super().get_command(ctx, cmd_name)

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except Exception as error:
            # typer prints a usage error, but a parent process needs it too. Its class differs between typer's releases.
            if format_message := getattr(error, "format_message", None):
                link.send(link.ChildEvent.FAILURE, reason=format_message())
            raise

    def _load(self, name: str) -> Any:
        """Import and return a command. Return None for an unknown name, or a laboratory command that is not loaded."""
        for module, names in COMMAND_MODULES.items():
            if name in names and name not in self._commands:
                self._commands |= _build_commands(resolve_name(f"{module}:register"))
        return self._commands.get(name)


def _build_commands(register: Callable[[typer.Typer], None]) -> dict[str, Any]:
    """Return the commands that `register` declares, by their names."""
    return dict(typer.main.get_group(_declare_commands(register)).commands)


@cache
def _declare_commands(register: Callable[[typer.Typer], None]) -> typer.Typer:
    group = typer.Typer(rich_markup_mode=None, add_completion=False)
    register(group)
    help_pages.use_for_commands(group)
    return group


app = typer.Typer(
    cls=RootCommandGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
    context_settings={"help_option_names": help_pages.HELP_FLAGS},
    pretty_exceptions_enable=False,
    help="An LLM server with lossless speculative decoding, on one machine or several.\n\n"
    "Start with `dspark run` to chat, or `dspark serve` for an API. `dspark COMMAND --help` explains each command.",
)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"dspark {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


@app.command()
def keys(
    path: Annotated[
        Path,
        typer.Argument(help="The file for the secret key. The public key is written beside it, with the ending .pub."),
    ],
) -> None:
    """Make a pair of CURVE keys for one end of a ZeroMQ link between machines."""
    from dspark_proto.transports import TransportError
    from dspark_proto.transports.curve import write_curve_keys

    try:
        public_key_path = write_curve_keys(path)
    except TransportError as error:
        raise UserError(str(error)) from None
    typer.echo(f"secret key: {path} (keep it here)\npublic key: {public_key_path} (give it to the other end)")


@app.command()
def doctor(
    model: Annotated[
        str | None,
        typer.Argument(
            help="Check this model's files against their digests and say which engine serves it, instead of checking "
            "the machine.",
            show_default=False,
        ),
    ] = None,
    device: Annotated[
        str, typer.Option(callback=validate_device, help="'cuda' also checks the GPU's results against the CPU's.")
    ] = "cpu",
    engine: Engine = "auto",
    memory: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="With a model: show what `dspark serve` would choose with so much free memory, such as 24G. Only the "
            "model's headers are read.",
        ),
    ] = None,
    gpu_memory: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="The same with this much VRAM. Give 'shared' for unified memory, or for a Mac 'shared:SIZE' with "
            "Metal's working set, which is about two thirds of its RAM.",
        ),
    ] = None,
    as_json: Json = False,
    check_folder: Annotated[Path | None, typer.Option(hidden=True)] = None,
) -> None:
    """Show what this machine has, what dspark will choose on it, and what will not work."""
    if check_folder is not None:  # this process is the child that runs one check of a GPU
        from dspark.app.doctor import check_process

        check_process.answer_call(check_folder)
    from dspark.app.doctor import machine as machine_report

    if memory is not None or gpu_memory is not None:
        from dspark.app.doctor import model_doctor, planning
        from dspark.startup.settings import ModelOptions

        if model is None:
            raise typer.BadParameter("name the model to plan for, as in `dspark doctor MODEL --memory 24G`")
        report = planning.examine(ModelOptions(model, device, engine=engine), memory, gpu_memory)
        as_text = model_doctor.as_text
    elif model is None:
        report = machine_report.examine(device, engine)
        as_text = machine_report.as_text
    else:
        from dspark.app.doctor import model_doctor

        report = model_doctor.examine(model, device, engine)
        as_text = model_doctor.as_text
    typer.echo(machine_report.as_json(report) if as_json else as_text(report))
    raise typer.Exit(0 if report.usable else 1)


help_pages.use_for_commands(app)


def _restart_with_torch(venv: str, environment: dict[str, str]) -> None:
    """Install torch into `venv`, and run this command again with the given environment variables.

    `make serve` relies on this, because only start-up knows whether the target, its drafter and the options need torch.
    """
    print("setup: this needs torch, so it is installed now, and then dspark starts again", flush=True)
    if not subprocess.run([Path(__file__).parents[2] / "deploy" / "setup.sh", venv, "torch"]).returncode:
        handover.replace_process([sys.executable, "-P", "-m", "dspark.cli", *sys.argv[1:]], environment)


def main(transport: Transport | None = None) -> None:
    """Run the command line. A configuration error is printed as one line, without a traceback.

    The Python API gives a `transport`, on which `dspark serve` then answers instead of on a port.
    """
    from dspark.process.hardware.device_health import explain_out_of_memory

    venv = os.environ.pop(TORCH_SETUP, None)  # removed, so that no child process installs torch too
    environment = dict(os.environ)
    streams.prepare()
    system.prepare_process()
    try:
        with (
            garbage.defer_collection(),
            temporary_folder.ensure_available(),
            explain_out_of_memory(),
            packages.explain_missing_torch("this command, as it is given,"),
        ):
            handover.receive()
            # On Windows, typer would expand `*`, `$NAME` and `%NAME%` even in a quoted question or API key.
            app(obj=transport, windows_expand_args=False)
    except (UserError, GroupBrokenError) as error:
        needs_torch = isinstance(error, UserError) and error.needs_torch
        if venv and needs_torch:
            _restart_with_torch(venv, environment)
        logs.print_last_line(str(error), needs_torch=needs_torch)
        raise SystemExit(2 if isinstance(error, UserError) else error.EXIT_STATUS) from None
    except (DeviceFailedError, HungError) as error:  # freeing the model could abort the process, or hang
        logs.exit_at_once(str(error), error.EXIT_STATUS)
    except CommandFailedExit as ending:
        logs.print_last_line(ending.reason)  # the interpreter would wait for a full pipe
        raise SystemExit(1) from None
    except KeyboardInterrupt:  # typer handles it only once a command runs
        raise SystemExit(130) from None
    finally:
        interrupts.ignore()
