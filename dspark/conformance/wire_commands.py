"""The debugging tools of `dspark conformance` for the wire protocol between a verifier and a drafter.

They explain frames, record and replay a *capture* (a .dspcap file of a connection's frames), and test a third-party
codec. Nothing heavy is imported before a command runs.
"""

import json
import os
import shlex
import signal
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from dspark.startup.settings.common import Json

if TYPE_CHECKING:
    from dspark_proto.capture.records import Entry, TransportKind
    from dspark_proto.capture.replay import Report
    from dspark_proto.codec_pipe.runner import Judgement
    from dspark_proto.transports import ClientTransport, ServerTransport

# The exit codes, which repeat `dspark_proto.conformance.ExitCode` so that the harness need not be imported.
BROKEN: Final = 1
UNREACHABLE: Final = 4
USAGE: Final = 5

Brief = Annotated[bool, typer.Option("--brief", help="Print one line for each record.")]
AllChecks = Annotated[bool, typer.Option("--checks", help="Show every check of every frame, also those that passed.")]


def register(app: typer.Typer) -> None:
    for command in (explain, replay, capture, codec):
        app.command()(command)


def explain(
    source: Annotated[str, typer.Argument(help="A .dspcap file, a file with one frame, or a frame in hex.")],
    brief: Brief = False,
    checks: AllChecks = False,
) -> None:
    """Say in plain English what a frame or a capture holds, and which requirement a fault breaks."""
    from dspark_proto.capture.explain import explain_capture, explain_frame
    from dspark_proto.capture.reader import CaptureReader
    from dspark_proto.capture.records import MAGIC, CaptureError

    path = Path(source)
    try:
        if not os.path.isfile(source):  # `Path.is_file` would raise for a hex string that is too long for a file name
            typer.echo("\n".join(explain_frame(_from_hex(source), checks)))
        elif not _starts_with(path, MAGIC):
            typer.echo("\n".join(explain_frame(_read_single_frame(path), checks)))
        else:
            with CaptureReader(path) as reader:
                for line in explain_capture(reader, brief, checks):
                    typer.echo(line)
    except (CaptureError, OSError) as error:
        _exit_with_error(str(error), USAGE)


def replay(
    file: Annotated[Path, typer.Argument(help="A .dspcap file that was recorded from the start of a connection.")],
    to: Annotated[
        str,
        typer.Option(
            help="The address of a drafter, such as tcp://127.0.0.1:7777; by default dspark's own, in memory."
        ),
    ] = "",
    connection: Annotated[
        int | None, typer.Option(min=0, help="Which connection of the capture to replay; by default the first.")
    ] = None,
    same_rows: Annotated[bool, typer.Option("--same-rows", help="Rows and tokens must be the same too.")] = False,
    timeout_ms: Annotated[int, typer.Option(min=1, max=600_000, help="How long to wait for an answer.")] = 2000,
    as_json: Json = False,
) -> None:
    """Send the verifier's side of a capture again, and compare the answers with the captured ones."""
    from dspark_proto.capture.reader import read_frames
    from dspark_proto.capture.records import CaptureError
    from dspark_proto.capture.replay import connection_entries

    try:
        entries = connection_entries(read_frames(file), connection)
        report = _replay(entries, to, timeout_ms, same_rows)
    except (CaptureError, OSError) as error:
        _exit_with_error(str(error), UNREACHABLE if isinstance(error, ConnectionError) else USAGE)
    typer.echo(_report_json(report) if as_json else _report_text(report, entries))
    raise typer.Exit(BROKEN if report.faults else 0)


def capture(
    to: Annotated[str, typer.Option(help="The address of the drafter, such as tcp://127.0.0.1:7777.")],
    listen: Annotated[str, typer.Option(help="Where the verifier connects; port 0 takes a free one.")] = (
        "tcp://127.0.0.1:0"
    ),
    output: Annotated[Path | None, typer.Option(help="A new .dspcap file for the frames.")] = None,
    rule: Annotated[
        list[str] | None,
        typer.Option(help="A fault to inject, such as 'corrupt,dir=down,type=ROW,every=7,fix=1'; repeat it for more."),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="The seed of the injected faults.")] = 0,
    seconds: Annotated[
        float, typer.Option(min=0, help="Stop after this many seconds; 0 runs until SIGINT or SIGTERM.")
    ] = 0,
) -> None:
    """Stand between a verifier and a drafter: pass frames, record them, and inject faults by rule."""
    from dspark_proto.capture.faults import RuleError, parse_rule
    from dspark_proto.capture.middle import FaultProxy
    from dspark_proto.capture.writer import CaptureWriter

    try:
        rules = [parse_rule(text) for text in rule or ()]
        server = _listen(listen)
    except (RuleError, OSError) as error:
        _exit_with_error(str(error), USAGE)
    try:
        writer = CaptureWriter(output, tool="dspark conformance capture") if output else None
    except OSError as error:
        server.close()
        _exit_with_error(f"--output {error}", USAGE)
    middle = FaultProxy(server, lambda: _connect(to), rules, seed, writer, _transport_kind(listen), typer.echo)
    try:
        _run_until_signal(middle.turn, seconds, f"middle ready {middle.endpoint}")
    finally:
        middle.close()
        if writer:
            writer.close()
    lost = f", {middle.undeliverable} undeliverable" if middle.undeliverable else ""
    typer.echo(f"{middle.passed} frames passed, {middle.faults} faults injected{lost}")


def codec(
    command: Annotated[
        str,
        typer.Argument(help="The command that starts the codec, such as 'python -m dspark_proto.codec_pipe.testee'."),
    ],
    vectors: Annotated[
        Path | None, typer.Option(help="A folder of golden vectors; by default those that dspark_proto brings along.")
    ] = None,
    timeout_ms: Annotated[int, typer.Option(min=1, max=600_000, help="How long to wait for one answer.")] = 5000,
    verbose: Annotated[bool, typer.Option("--verbose", help="Show the cases that passed, too.")] = False,
    as_json: Json = False,
) -> None:
    """Test a codec in any language against the golden vectors, over its stdin and stdout."""
    from dspark_proto.codec_pipe.golden import vectors_directory
    from dspark_proto.codec_pipe.runner import run_vectors

    if not command.strip():
        _exit_with_error("give the command that starts your codec", USAGE)
    vectors = vectors or vectors_directory()
    try:
        judgements = run_vectors(shlex.split(command), vectors, timeout_ms / 1000)
    except (OSError, ValueError) as error:
        _exit_with_error(str(error), UNREACHABLE if isinstance(error, OSError) else USAGE)
    if not judgements:
        _exit_with_error(f"no vectors in {vectors}", USAGE)
    typer.echo(_codec_json(judgements) if as_json else _codec_text(judgements, verbose))
    raise typer.Exit(_codec_exit_code(judgements))


def _exit_with_error(text: str, code: int) -> Any:
    typer.echo(f"dspark: {text}", err=True)
    raise typer.Exit(code)


def _from_hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise OSError(f"{text[:60]!r} is neither a file nor a frame in hex") from None


def _starts_with(path: Path, magic: bytes) -> bool:
    with path.open("rb") as file:
        return file.read(len(magic)) == magic


def _read_single_frame(path: Path) -> bytes:
    """Read a file that holds a single frame. One byte above the limit is enough to see that it is too long."""
    from dspark_proto.limits import FRAME_BYTES_MAX

    with path.open("rb") as file:
        return file.read(FRAME_BYTES_MAX + 1)


def _connect(endpoint: str) -> ClientTransport:
    """Connect to ``endpoint``. Raises ``ConnectionError`` for an address that cannot be used."""
    from dspark_proto.transports import Security, TransportError
    from dspark_proto.transports.opening import open_client

    try:
        return open_client(endpoint, Security(private_network=True))  # these tools encrypt on no transport
    except TransportError as error:
        raise ConnectionError(str(error)) from None


def _listen(endpoint: str) -> ServerTransport:
    """Listen on ``endpoint``, which has to be loopback. Raises ``OSError``."""
    from dspark_proto import LocalProtocolError
    from dspark_proto.transports import TransportError
    from dspark_proto.transports.opening import open_server

    try:
        return open_server(endpoint)
    except LocalProtocolError as error:
        raise OSError(f"--listen {endpoint}: {error.remedy}") from None
    except TransportError as error:
        raise OSError(f"--listen {error}") from None


def _transport_kind(endpoint: str) -> TransportKind:
    """Return the transport kind to record in a capture for this address."""
    from dspark_proto.capture.records import TransportKind

    stream_schemes = dict.fromkeys(("plain+tcp", "plain+ipc", "tls+tcp"), TransportKind.TCP)
    kind_by_scheme = stream_schemes | {"ucx": TransportKind.UCX}
    return kind_by_scheme.get(endpoint.partition("://")[0], TransportKind.ZMQ)


def _replay(entries: list[Entry], to: str, timeout_ms: int, same_rows: bool) -> Report:
    """Replay against ``to``, or in memory when it is empty."""
    from dspark_proto.capture.own_drafter import OwnDrafter
    from dspark_proto.capture.replay import LiveDrafter, replay

    if not to:
        return replay(entries, OwnDrafter(entries), timeout_ms, same_rows)
    with closing(_connect(to)) as client:
        return replay(entries, LiveDrafter(client), timeout_ms, same_rows)


def _run_until_signal(step: Callable[[], None], seconds: float, ready_line: str) -> None:
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _frame: signals.append(received))
    typer.echo(ready_line)  # only now, since whoever reads it may stop us at once
    deadline_s = time.monotonic() + seconds if seconds else float("inf")
    while not signals and time.monotonic() < deadline_s:
        step()


def _report_text(report: Report, entries: list[Entry]) -> str:
    lines = [
        f"{len(entries)} frames in the capture, {report.sent} sent again",
        f"answers: {report.identical} byte for byte the same, {report.equivalent} the same in all that is fixed",
        f"retries that got the first reply again: {report.retries}",
    ]
    lines += [
        f"FAULT {difference}" if difference.is_fault else f"note  {difference}" for difference in report.differences
    ]
    return "\n".join([*lines, "a requirement is broken" if report.faults else "no requirement is broken"])


def _report_json(report: Report) -> str:
    differences = [
        {"answer": difference.answer, "what": difference.what, "requirement": difference.anchor or None}
        for difference in report.differences
    ]
    numbers = {name: getattr(report, name) for name in ("sent", "identical", "equivalent", "retries")}
    return json.dumps(numbers | {"differences": differences, "faults": len(report.faults)}, indent=2)


def _codec_text(judgements: list[Judgement], verbose: bool) -> str:
    from dspark_proto.codec_pipe.runner import Verdict

    quiet_verdicts = (Verdict.PASSED, Verdict.UNSUPPORTED)
    asked_judgements = [judgement for judgement in judgements if verbose or judgement.was_asked]
    lines = [
        str(judgement)
        for judgement in asked_judgements
        if verbose or judgement.stderr or judgement.verdict not in quiet_verdicts
    ]
    counts = {verdict: sum(judgement.verdict is verdict for judgement in judgements) for verdict in Verdict}
    total = ", ".join(f"{count} {verdict.value}" for verdict, count in counts.items() if count)
    return "\n".join([*lines, total])


def _codec_json(judgements: list[Judgement]) -> str:
    cases = [
        {
            "id": judgement.case.id,
            "requirement": judgement.case.requirement,
            "verdict": judgement.verdict.value,
            "detail": judgement.detail,
            "stderr": judgement.stderr,
        }
        for judgement in judgements
    ]
    return json.dumps({"cases": cases}, indent=2)


def _codec_exit_code(judgements: list[Judgement]) -> int:
    """Return the exit code. It is 127 if nothing was supported, so that scripts can tell that from a failure."""
    from dspark_proto.codec_pipe.process import UNSUPPORTED_EXIT
    from dspark_proto.codec_pipe.runner import Verdict

    verdicts = {judgement.verdict for judgement in judgements}
    if verdicts & {Verdict.TIMEOUT, Verdict.CRASHED}:
        return UNREACHABLE
    if Verdict.FAILED in verdicts:
        return BROKEN
    return UNSUPPORTED_EXIT if verdicts == {Verdict.UNSUPPORTED} else 0
