"""Builds `dspark-cpu`: setuptools runs on a copy of the checkout that has this name and does not ask for torch."""

import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from setuptools import build_meta

ROOT = Path(__file__).resolve().parent.parent
FILES, FOLDERS = ("setup.py", "README.md", "LICENSE"), ("dspark", "proto", "spark", "workers")


def without_torch(pyproject_text: str) -> str:
    """Return the text of pyproject.toml with the name `dspark-cpu` and without the requirement of torch."""
    for old, new in (r'^name = "dspark"$', 'name = "dspark-cpu"'), (r'^ +"torch[<>=].*\n', ""):
        pyproject_text, count = re.subn(old, new, pyproject_text, flags=re.MULTILINE)
        if count != 1:
            raise ValueError(f"pyproject.toml has {count} lines like {old}, and dspark-cpu needs one")
    return pyproject_text


@contextmanager
def _in_a_copy() -> Iterator[None]:
    """Run the block in a temporary copy of the checkout.

    The copy has no earlier build products. Its file modes are the same for every user, since a wheel records them.
    """
    previous_umask, ignore_build_products = (
        os.umask(0o022),
        shutil.ignore_patterns("*.so", "*.pyd", "__pycache__", "*.egg-info"),
    )
    try:
        with tempfile.TemporaryDirectory() as copy, chdir(copy):
            for name in FOLDERS:
                shutil.copytree(ROOT / name, name, ignore=ignore_build_products, copy_function=shutil.copyfile)
            for name in FILES:
                shutil.copyfile(ROOT / name, name)
            Path("pyproject.toml").write_text(without_torch((ROOT / "pyproject.toml").read_text("utf-8")), "utf-8")
            yield
    finally:
        os.umask(previous_umask)


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    with _in_a_copy():
        return build_meta.get_requires_for_build_wheel(config_settings)


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    folder = os.path.abspath(metadata_directory)
    with _in_a_copy():
        return build_meta.prepare_metadata_for_build_wheel(folder, config_settings)


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None) -> str:
    folder = os.path.abspath(wheel_directory)
    with _in_a_copy():
        return build_meta.build_wheel(folder, config_settings)


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    folder = os.path.abspath(sdist_directory)
    with _in_a_copy():
        return build_meta.build_sdist(folder, config_settings)
