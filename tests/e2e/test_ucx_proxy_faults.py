"""A verifier's UCX proxy is killed, frozen and resumed under load, with UCX over TCP."""

import pytest

from tests.conftest import worker_arguments
from tests.support.processes import child
from tests.support.proxy_faults import check_serving_through_proxy_faults, write_secret
from tests.support.ucx import need_ucxx

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_no_request_fails_and_no_token_changes(packed_pair, tmp_path):
    need_ucxx()
    secret_file = write_secret(tmp_path)
    options = worker_arguments(packed_pair, listen="ucx://127.0.0.1:0", secret_file=secret_file)
    with child("worker", *options) as worker:
        address = worker.wait_for(r"worker ready (ucx://[\d.:]+)")
        check_serving_through_proxy_faults(packed_pair, address, secret_file, pause_s=0.02)
