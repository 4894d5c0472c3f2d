import pytest

from dspark.hub import header_only_model, hub_api, partial_model
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_target_with_mtp_head


@pytest.fixture(scope="package")
def dense(tmp_path_factory):
    return tiny_hybrid.write(tmp_path_factory.mktemp("dense"))


@pytest.fixture(scope="package")
def good(tmp_path_factory):
    """Its head is often right."""
    return write_target_with_mtp_head(tmp_path_factory.mktemp("good"))


@pytest.fixture
def ranges(monkeypatch):
    """The bytes of each request for a part. The tiny files are as large, beside these bounds, as real ones."""
    asked, fetch_range = [], hub_api.fetch_range
    monkeypatch.setattr(
        hub_api, "fetch_range", lambda *words, **how: asked.append(words[4]) or fetch_range(*words, **how)
    )
    monkeypatch.setattr(header_only_model, "FIRST_BYTES", 4096)
    monkeypatch.setattr("dspark.models.files.weight_digests.END_BYTES", 4096)
    monkeypatch.setattr(header_only_model, "END_BYTES", 4096)
    for name, value in {"GAP_BYTES": 64, "PIECE_BYTES": 50_000}.items():
        monkeypatch.setattr(partial_model, name, value)
    return asked
