"""`dspark serve --workers-file` drafts with the file's workers alone, and follows the file."""

import pytest

from tests.e2e import roles

pytestmark = pytest.mark.system


@pytest.mark.expensive
def test_a_worker_that_is_added_to_the_file_drafts(packed_pair, tiny_worker, tmp_path):
    listed = tmp_path / "workers.txt"
    listed.write_text("# none yet\n")
    drafter = {"method": "dspark", "model": str(packed_pair.drafter)}
    with roles.verifier("serve", packed_pair, "--workers-file", listed, "--no-prompt-lookup", **drafter) as client:
        assert client.post("/v1/completions", json=roles.BODY).json()["speculation"]["drafted"] == 0
        listed.write_text(f"{tiny_worker.endpoint}\n")
        roles.await_workers(client, 1)
        assert client.post("/v1/completions", json=roles.BODY).json()["speculation"]["drafted"] > 0
