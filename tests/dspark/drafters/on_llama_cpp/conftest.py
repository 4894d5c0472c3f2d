"""Each pair is written once, so that llama.cpp is asked about its files once."""

from functools import cache

import pytest

from tests.dspark.drafters.on_llama_cpp import tiny


@pytest.fixture(scope="session")
def files(tmp_path_factory):
    return cache(lambda name, **how: tiny.PAIRS[name](tmp_path_factory.mktemp(name), **how))


@pytest.fixture
def unprobed(monkeypatch):
    """Asking llama.cpp about a drafter takes a process."""
    monkeypatch.setattr("dspark.models.engines.llama_cpp.probe.check_drafter", lambda *_, **__: None)
    monkeypatch.setattr("dspark.models.engines.llama_cpp.probe.try_head", lambda *_: None)
