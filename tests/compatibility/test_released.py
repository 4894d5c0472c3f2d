"""The promise of docs/reference/compatibility.md, held against files that version 0.1.0 wrote."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import zmq

from dspark.app.serving.local_worker import LocalWorker
from dspark.process.access.api_keys import key_digests, read_api_keys
from dspark_proto.capture.own_drafter import OwnDrafter
from dspark_proto.capture.reader import read_frames
from dspark_proto.capture.replay import replay
from dspark_proto.codec_pipe.runner import run_vectors
from dspark_proto.transports.curve import read_public_keys, read_secret_key
from dspark_proto.transports.security import read_secret
from dspark_spark.drafting import workers_file
from tests.compatibility import surface
from tests.compatibility.resuming import check_resumes
from tests.conftest import TinyPair, run_endpoint, worker_arguments

pytestmark = pytest.mark.system

RELEASED = Path(__file__).parent / "0.1.0"
OFFERED = json.loads((RELEASED / "offered.json").read_text())
PAIR = TinyPair(RELEASED / "target", RELEASED / "run" / "checkpoint")


@pytest.fixture(scope="module")
def client():
    """A client of today's endpoint and worker, which serve the released checkpoint."""
    worker = LocalWorker(worker_arguments(PAIR, dtype="fp32"), restart=False, log=lambda line: None)
    worker.start()
    try:
        worker.wait_ready()
        for endpoint in run_endpoint(PAIR, worker.endpoint, PAIR.speculative()):
            with httpx.Client(base_url=endpoint.url, timeout=60, trust_env=False) as opened:
                yield opened
    finally:
        worker.stop()


def private_copy(name, folder):
    """Git does not keep the mode that files with secrets need."""
    copy = Path(shutil.copy(RELEASED / name, folder))
    copy.chmod(0o600)
    return copy


def test_the_checkpoint_drafts(client):
    answer = client.post("/v1/completions", json={"prompt": "hello", "max_tokens": 64, "ignore_eos": True}).json()
    assert answer["speculation"]["verified"] > 0


def test_hello_names_models_as_a_released_peer_does():
    assert surface.hello_fields(PAIR.target, PAIR.drafter) == OFFERED["hello"]
    assert surface.embedded_digests() == OFFERED["embedded"]


def test_a_training_run_exports_the_same_weights_and_goes_on(tmp_path):
    check_resumes(RELEASED / "run", PAIR.target, surface.TRAINING, tmp_path)


def test_the_codec_testee_passes_the_golden_vectors(tmp_path):
    shutil.unpack_archive(RELEASED / "vectors.zip", tmp_path)
    judgements = run_vectors([sys.executable, "-m", "dspark_proto.codec_pipe.testee"], tmp_path, timeout_s=60)
    assert {judgement.verdict.name for judgement in judgements} == {"PASSED"}


def test_a_capture_replays_with_the_same_answers():
    entries = read_frames(RELEASED / "session.dspcap")
    assert len(entries) == OFFERED["captured_frames"]
    assert not replay(entries, OwnDrafter(entries)).differences


def test_a_workers_file_names_the_same_workers():
    lines = workers_file.parse((RELEASED / "workers.txt").read_bytes(), Path("workers.txt"))
    # The recording has each directory relative to the working directory.
    found = [[line.address, str(line.drafter and line.drafter.relative_to(Path.cwd()))] for line in lines]
    assert found == OFFERED["workers"]


def test_key_files_hold_the_same_keys(tmp_path):
    assert read_secret(private_copy("link.secret", tmp_path)).hex() == OFFERED["secret"]
    digests = key_digests(read_api_keys(private_copy("api_keys.txt", tmp_path)))
    assert sorted(digest.hex() for digest in digests) == OFFERED["api_keys"]
    public = zmq.curve_public(read_secret_key(private_copy("curve.key", tmp_path)))
    assert read_public_keys(RELEASED / "curve.key.pub") == [public]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("dspark.cli --help", "serve"),
        ("tests.lab.model_check", "states"),
        ("tests.lab.standard --requirements", "REQ-"),
    ],
)
def test_modules_run(command, expected):
    with subprocess.Popen([sys.executable, "-m", *command.split()], stdout=subprocess.PIPE, text=True) as process:
        printed = any(expected in line for line in process.stdout)
        process.kill()  # other tests run the whole model check
    assert printed


def test_the_case_list_module_writes_the_list(tmp_path):
    package = shutil.copytree(Path(surface.dspark_proto.__file__).parent, tmp_path / "dspark_proto")
    listed = package / "conformance" / "cases.txt"
    listed.unlink()
    subprocess.run([sys.executable, "-m", "dspark_proto.conformance.case_list"], cwd=tmp_path, check=True)
    assert "DSP2-ROW-100" in listed.read_text()
