"""A user's own model at the first try: no drafter, options in a file, a name of the user's choice."""

import subprocess
import sys

import httpx
import pytest

pytestmark = pytest.mark.system


def test_a_target_without_a_drafter_serves_alone(packed_pair, tmp_path):
    config = tmp_path / "dspark.yaml"
    config.write_text("port: 0\nthreads: 1\nmax-context: 64\nserved-model-name: [mine, other]\n")
    command = [sys.executable, "-m", "dspark.cli", "serve", str(packed_pair.target), "--config", str(config)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as server:
        try:
            lines = []
            for line in server.stdout:
                lines.append(line)
                if line.startswith("ready: "):
                    break
            assert sum("dspark train --help" in line for line in lines) == 1, lines
            with httpx.Client(base_url=lines[-1].split()[1], timeout=60) as client:
                assert client.get("/v1/models").json()["data"][0]["id"] == "mine"
                for name, status in (("mine", 200), ("other", 200), ("target", 404)):
                    answer = client.post("/v1/completions", json={"model": name, "prompt": "a", "max_tokens": 2})
                    assert answer.status_code == status
        finally:
            server.terminate()
