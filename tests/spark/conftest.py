"""The speculative path in one thread (`tests.support.rig`), as fixtures."""

from copy import replace

import pytest

from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_spark.drafting.link import handshake
from tests.conftest import TinyPair
from tests.support.rig import Parts, Rig, build_rig, load_parts


@pytest.fixture(scope="module")
def parts(tiny_pair: TinyPair, request: pytest.FixtureRequest) -> Parts:
    """Load the pair on torch, where a tiny pass dominates a round, unless the file is marked `on_packed`."""
    if request.node.get_closest_marker("on_packed") and step_library.library() is not None:
        return request.getfixturevalue("packed")
    return load_parts(tiny_pair.target, tiny_pair.drafter)


@pytest.fixture(scope="session")
def packed(tmp_path_factory: pytest.TempPathFactory) -> Parts:
    """A pair that runs in the compiled pass."""
    if step_library.library() is None:
        pytest.skip("needs the compiled pass")
    root = tmp_path_factory.mktemp("packed")
    target = write_target(root / "target", scale=0.04, head_dim=32)
    drafter = write_drafter(root / "drafter", target)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_library, "threads", lambda: 1)
        model, _ = load_for_serving(open_target(str(target)), device="cpu", dtype="packed")
        network = load_drafter(StoredDrafter(drafter), open_target(str(target)), device="cpu", dtype="packed")
    return replace(load_parts(target, drafter), model=model, network=network)


@pytest.fixture
def rig(parts: Parts) -> Rig:
    return build_rig(parts)


@pytest.fixture
def retry_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A link that was lost comes back in the same turn. Modules that want it for all their tests say so at the top."""
    monkeypatch.setattr(handshake, "RETRY_S", 0.0)
    monkeypatch.setattr("dspark_spark.drafting.leases.LOSS_PAUSE_S", 0.0)
