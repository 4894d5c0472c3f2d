"""`dspark launch` with two GPU ranks and a pool of two workers, on the CUDA mock. With -s it prints its phases."""

import pytest

from tests.dspark.app.launcher.gpu_pools import check_texts_through_worker_faults, plug_in_mock

pytestmark = pytest.mark.system


def test_two_ranks_keep_their_texts_while_workers_are_killed_frozen_and_replaced(user, tmp_path, monkeypatch):
    check_texts_through_worker_faults(user, ranks=2, **plug_in_mock(tmp_path, monkeypatch))
