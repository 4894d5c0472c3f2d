"""All output passes the writer that escapes control characters, and no source file gets around it unnoticed."""

import io
import os
import re
import subprocess
import sys

import pytest
import typer
from rich.console import Console
from rich.control import Control
from rich.table import Table
from rich.text import Text

from dspark.process.output import streams
from dspark.process.output.styled_console import StyledConsole
from tests.support.processes import ROOT

NAME = "x\x1b]0;title\x07\x9b2Jy"
ESCAPED_NAME = "x␛]0;title␇\ufffd2Jy"

BYPASS = re.compile(
    r"""
    \bConsole\( | \bget_console\b | \bimport\ rich\b | \bfrom\ rich\ import\ .*\bprint
    | \b(Live|Progress|Status|track)\((?!.*console=) (?=.*(transient|refresh))
    | ^\s*(from|import)\ prompt_toolkit\b
    | \bunescaped(_stream)?\b(?=[(.]) | __std(out|err)__ | \bsys\.std(out|err)\.buffer | /dev/(tty|stdout|stderr)\b
    | \b(write|open|fdopen)\((1|2|sys\.std(out|err)\.fileno\(\))[,)]
    """,
    re.VERBOSE | re.MULTILINE,
)
ALLOWED_BYPASSES = {
    "dspark/process/output/streams.py": "it is the writer",
    "dspark/process/output/styled_console.py": "it escapes the text between its own sequences",
    "dspark/process/output/live_line.py": "it escapes the line that it redraws",
    "dspark/system/processes.py": "it only sets the encoding",
    "dspark/system/init_process.py": "it only asks whether there is a terminal",
    "dspark/process/children/handover.py": "its relay writes to a pipe",
    "dspark/app/launcher/agent_session.py": "it writes JSON to the launcher's pipe",
    "dspark/app/launcher/lifeline.py": "it writes single bytes to an agent's pipe",
    "dspark/app/chat/editor.py": "prompt_toolkit escapes what the user types",
}
INSTALLS_WRITER = re.compile(r"streams\.prepare\(\)|cli\.main\(|from dspark\.app\.cli import main")
PROGRAMS_WITHOUT_WRITER = {
    "dspark/app/installing/trial.py": "its parent reads its output",
    "dspark/app/pairing/compute/rank_main.py": "its parent reads its output",
    "dspark/app/launcher/agent.py": "the launcher reads its output",
    "dspark/app/launcher/inspection.py": "the launcher reads its output",
    "dspark/app/launcher/lifeline.py": "an agent reads its output",
    "dspark/hub/download_process.py": "its parent reads its output",
    "dspark/images/decoder_process.py": "its parent reads its output",
    "dspark/images/tower_process.py": "its parent reads its output",
    "dspark/models/engines/llama_cpp/probe.py": "its parent reads its output",
    "dspark/models/engines/llama_cpp/rpc/child.py": "its parent reads its output",
    "dspark/models/text/render_process.py": "its parent reads its output",
    "dspark/sampling/grammar_trial.py": "its parent reads its output",
    "dspark/sampling/schema_validator.py": "its parent reads its output",
    "dspark/app/launcher/gpus.py": "it becomes another program",
    "dspark/app/launcher/vllm_role.py": "it becomes another program",
    "dspark/app/router/program.py": "it becomes another program",
}


@pytest.fixture(scope="module")
def sources():
    paths = (path for folder in ("dspark", "spark", "workers") for path in (ROOT / folder).rglob("*.py"))
    return {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths}


def test_no_source_file_gets_around_the_writer(sources):
    found = {name: bypass[0] for name, text in sources.items() if (bypass := BYPASS.search(text))}
    unknown = {name: bypass for name, bypass in found.items() if name not in ALLOWED_BYPASSES}
    assert unknown == {}, "print, or use dspark.app.console or a StyledConsole"


@pytest.mark.parametrize(
    "line",
    [
        "console = Console(stderr=True)",
        "from rich import box, print",
        "bar = progress.Progress(*columns, transient=True)",
        "sys.stdout.buffer.write(name)",
        "print(name, file=sys.__stderr__)",
        "os.write(2, name)",
        "os.write(sys.stdout.fileno(), name)",
        "streams.unescaped(sys.stdout).write(name)",
    ],
)
def test_a_bypass_is_noticed(line):
    assert BYPASS.search(line)


def test_every_program_installs_the_writer(sources):
    """`dspark bench` has it too. Only the child processes of the benchmarks are left out."""
    programs = {name for name, text in sources.items() if '__name__ == "__main__"' in text and "/bench/" not in name}
    without_writer = {name for name in programs if not INSTALLS_WRITER.search(sources[name])}
    assert without_writer - set(PROGRAMS_WITHOUT_WRITER) == set(), "call streams.prepare() first"


PROGRAM = f"""
import logging, sys, threading, typer, warnings
from dspark.app import console
from dspark.process.output import logs, streams
name = {NAME!a}
streams.prepare()
print("print", name)
sys.stdout.writelines(["writelines ", name, "\\n"])
typer.echo("echo " + name, color=True)
console.say("say " + name, logs.relayed("child", name))
console.note("note " + name)
warnings.warn("warn " + name)
logs.configure("info", "text", "test")
logging.error("log %s", name + "\\nforged", exc_info=ValueError("trace " + name))
logging.shutdown()  # or the log's thread may write into the middle of the traceback
logs.print_last_line(name)
raise RuntimeError(name)
"""


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_every_way_of_printing_is_escaped(encoding):
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, encoding="utf-8")
    output = done.stdout + done.stderr
    name = ESCAPED_NAME.encode(encoding, "backslashreplace").decode()
    for way in ("print", "writelines", "echo", "say", "[child]", "note", "warn", "log", "trace", "dspark:", "Error:"):
        assert f"{way} {name}" in output
    assert "\nforged" not in output
    assert output.replace("\n", "").isprintable()


def test_a_usage_error_is_escaped():
    command = [sys.executable, "-m", "dspark.cli", "keys", "file", NAME]
    errors = subprocess.run(command, capture_output=True, encoding="utf-8").stderr
    assert "title" in errors
    assert errors.replace("\n", "").isprintable()


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_only_a_pipe_gets_the_bytes_of_a_path_that_is_not_utf8():
    for stream, expected in ((io.StringIO(), "caf\udce9\t\n"), (Terminal(), "caf\ufffd\t\n")):
        streams.EscapingWriter(stream).write("caf\udce9\t\r\n")
        assert stream.getvalue() == expected


def test_the_colours_of_a_library_are_dropped():
    terminal = Terminal()
    writer = streams.EscapingWriter(terminal)
    typer.secho("typer", fg="green", file=writer)
    Console(file=writer, color_system="truecolor").print("rich", style="bold #123456")
    print("\x1b[1mby hand\x1b[m", streams.escape("name\x1b[8m"), file=writer)
    assert terminal.getvalue() == "typer\nrich\nby hand name␛[8m\n"


def test_a_styled_console_sends_only_its_own_sequences(monkeypatch):
    terminal = Terminal()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stdout", streams.EscapingWriter(terminal))
    console = StyledConsole(force_terminal=True)
    table = Table("name", box=None, show_header=False)
    table.add_row("a\x1b[2J")
    console.print("[red]:smile:", Text("b\x1b[2J", "bold"))
    console.print(table, Control.home())
    assert terminal.getvalue().split() == ["[red]:smile:", "\x1b[1mb␛[2J\x1b[0m", "a␛[2J", "\x1b[H"]


def test_a_line_cannot_forge_another_or_reverse_its_text():
    assert streams.escape_line("a\r\nb\tc\u2028d\u202ee 日本\u3000語") == "a␍␊b␉c\ufffdd\ufffde 日本\u3000語"
