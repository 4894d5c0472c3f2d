"""The rig's fixtures, keys, and one deployment of real processes."""

import json
import logging
from types import SimpleNamespace

import httpx
import pytest

from tests.conftest import worker_arguments
from tests.spark.conftest import parts, retry_at_once  # noqa: F401
from tests.support.link_keys import make_keys
from tests.support.processes import child

API_KEY = "key-of-the-tests"


@pytest.fixture(scope="package")
def keys(tmp_path_factory):
    return make_keys(tmp_path_factory.mktemp("keys"))


@pytest.fixture
def events(caplog):
    """Takes the events that one root has logged since the last call: the fields of each, and its message."""
    for root in ("dspark_spark", "dspark_workers", "dspark_proto"):
        caplog.set_level(logging.INFO, root)

    def take(root):
        found = [r.fields | {"message": r.getMessage()} for r in caplog.records if r.name.startswith(root)]
        caplog.clear()
        return found

    return take


def spark_arguments(pair, address):
    options = ["--target", str(pair.target), "--threads", "1", "--max-context", "256", "--port", "0", "--fixed-depth"]
    return ["spark", "--worker", address, "--speculative-config", pair.speculative(), *options]


@pytest.fixture(scope="module")
def deployment(packed_pair, tmp_path_factory):
    """A worker and a verifier that log JSON; the verifier asks for a key."""
    key_file = tmp_path_factory.mktemp("api") / "keys"
    key_file.touch(0o600)
    key_file.write_text(API_KEY)
    listening = ["--listen", "tcp://127.0.0.1:0", "--http-port", "0", "--log-format", "json"]
    with child("worker", *worker_arguments(packed_pair), *listening) as worker:
        address = worker.wait_for(r'worker ready ([^"]+)')
        options = ["--log-format", "json", "--access-log", "--draft-deadline-ms", "60000"]
        with child(*spark_arguments(packed_pair, address), *options, "--api-key-file", str(key_file)) as spark:
            url = spark.wait_for(r"ready: (http\S+)")
            spark.wait_for('"event": "(joined)"')
            with httpx.Client(base_url=url, headers={"authorization": f"Bearer {API_KEY}"}, timeout=60) as client:
                yield SimpleNamespace(
                    address=address,
                    url=url,
                    worker_url=worker.wait_for(r'"url": "([^"]+)'),
                    client=client,
                    worker=worker,
                    spark=spark,
                    key_file=key_file,
                )
    for role, process in (("worker", worker), ("spark", spark)):
        assert {json.loads(line)["role"] for line in process.lines} == {role}
