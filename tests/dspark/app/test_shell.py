"""What a shell's user meets before any command runs: completion, and Ctrl-C during the imports."""

import signal
import subprocess
import sys
from pkgutil import resolve_name

import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.cli import app


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("dspark sto", ["stop"]),
        ("dspark bench perp", ["perplexity"]),
        ("dspark serve --det", ["--detach"]),
        ("dspark serve --typo -ngl 9 --det", ["--detach"]),
        ("dspark serve --config missing.yaml --det", ["--detach"]),
        ("dspark serve --log-format j", ["json"]),
        ("dspark run Org/T", ["Org/Tiny"]),
        ("dspark serve Org/T", ["Org/Tiny"]),
        ("dspark top x", []),
    ],
)
def test_completion_works_and_reports_no_mistakes(line, offered, monkeypatch):
    monkeypatch.setattr("dspark.hub.hub_cache.list_repositories", lambda: {"Org/Tiny": None, "Other/One": None})
    variables = {"_DSPARK_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    result = CliRunner().invoke(app, env=variables, prog_name="dspark", catch_exceptions=False)
    assert result.output.split() == offered


def test_ctrl_c_during_the_imports_prints_no_traceback():
    program = """
import signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(lambda event, names: event == "import" and names[0] == "typer" and signal.raise_signal(signal.SIGINT))
from dspark.cli import main
main()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True)
    assert (ended.returncode, ended.stderr) == (-signal.SIGINT, b"")


def test_a_short_command_imports_no_model_library_and_leaves_the_garbage_collector_on():
    program = """
import gc, sys
from dspark.cli import main
try:
    main()
finally:
    print(sorted({"gguf", "jinja2", "tokenizers", "torch"} & sys.modules.keys()), gc.isenabled(), gc.get_freeze_count())
"""
    output = subprocess.check_output([sys.executable, "-c", program, "--version"], text=True)
    assert output.splitlines()[-1] == "[] True 0"


@pytest.mark.parametrize(("module", "names"), cli.COMMAND_MODULES.items())
def test_the_table_of_modules_names_every_command(module, names):
    assert tuple(cli._build_commands(resolve_name(f"{module}:register"))) == names
