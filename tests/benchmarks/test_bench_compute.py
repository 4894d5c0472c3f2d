"""`dspark bench compute` on a tiny model."""

import json
import subprocess
import sys

import pytest

from dspark import __version__
from dspark.bench.peer_servers import NO_DRAFTS
from tests.benchmarks import compute

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_every_row_is_measured_over_its_own_link(packed_pair, tmp_path):
    words = [
        "bench",
        "compute",
        "--links",
        "fast,300,fast+100",
        "--gathers",
        "--control",
        "--prompts",
        "2",
        "--max-tokens",
        "4",
        "--prefills",
        "1",
        "--json",
    ]
    words += ["--target", packed_pair.target, "--speculative-config", NO_DRAFTS, "--plot", tmp_path / "gain.svg"]
    done = subprocess.run([sys.executable, "-m", "dspark.cli", *words], capture_output=True, text=True)
    if "network namespaces need" in done.stderr:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stderr

    result = json.loads(done.stdout)
    rows = result["rows"]
    assert rows["split, fast link + 100 ms"]["chat"]["tok_s"] < 10
    delayed_ms = rows["split, fast link + 100 ms"]["request_ms"]["chat"]
    assert min(delayed_ms["rank_0_waits"], delayed_ms["rank_1_waits"]) > 100
    assert rows[compute.EQUAL]["chat"]["error"] is not None
    compact, gathered = (rows[f"{name}, 300 Mbit/s"]["bytes_per_token_and_layer"] for name in ("split", "--nnodes 2"))
    assert 0 < compact < gathered / 2
    assert "second computes" in compute.as_table(result)
    assert f"dspark {__version__} on {result['processor']}" in compute.as_table(result)
    assert (tmp_path / "gain.svg").exists()
