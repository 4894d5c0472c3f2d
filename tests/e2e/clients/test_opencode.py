"""OpenCode with a real model, set up as docs/guides/coding-agents.md says.

DSPARK_TEST_OPENCODE names the program.
"""

import json
import subprocess

import pytest

from tests.e2e.clients.guides import Guide
from tests.e2e.clients.programs import TIMEOUT_S, find_client, make_environment, run_server

pytestmark = pytest.mark.slow

GUIDE = Guide("coding-agents")
PASSWORD = "marzipan"


def run_opencode(program, home, project, task):
    """Give OpenCode a task in a new session, and return the parts of its answer."""
    # With a title, OpenCode makes no request for one.
    command = [program, "run", "--format", "json", "--title", "A test", task]
    finished = subprocess.run(
        command,
        cwd=project,
        env=make_environment(home),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    print(finished.stdout, finished.stderr)
    assert finished.returncode == 0
    events = [json.loads(line) for line in finished.stdout.splitlines()]
    assert [event for event in events if event["type"] == "error"] == []
    return [event["part"] for event in events]


def test_the_model_reads_a_file_and_a_restarted_server_has_the_prompt_on_disk(tmp_path_factory):
    program = find_client("DSPARK_TEST_OPENCODE")
    home = tmp_path_factory.mktemp("home")
    project = tmp_path_factory.mktemp("project")
    (project / "opencode.json").write_text(GUIDE.find_block("@ai-sdk/openai-compatible"))
    (project / "notes.txt").write_text(f"The password is {PASSWORD}.\n")
    task = "Use the read tool to read the file notes.txt, and tell me the password."
    # Greedy decoding keeps chance out of the verdict on so small a model.
    options = [*GUIDE.read_server_options(home), "--temp", "0"]

    with run_server(*options) as server:
        parts = run_opencode(program, home, project, task)
        with_call, with_result, *_ = server.wait_for_generations(2)
    call = next(part for part in parts if part["type"] == "tool")
    assert call["tool"] == "read"
    assert PASSWORD in call["state"]["output"]
    assert PASSWORD in [part["text"] for part in parts if part["type"] == "text"][-1]
    assert with_result["cached_tokens"] > 0.95 * with_call["prompt_tokens"]

    with run_server(*options) as server:
        run_opencode(program, home, project, task)
        after_restart, *_ = server.wait_for_generations(1)
    assert after_restart["cached_tokens"] > 0.95 * after_restart["prompt_tokens"]
