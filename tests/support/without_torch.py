"""Hides torch from the processes that a test starts."""

import pytest

HIDING = """
from importlib import machinery, metadata
find, named = machinery.PathFinder.find_spec, metadata.distribution
machinery.PathFinder.find_spec = lambda name, path=None, target=None: None if name == "torch" else find(name, path)
metadata.distribution = lambda name: named("no torch" if name == "torch" else name)
"""


@pytest.fixture
def children_lack_torch(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(HIDING)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
