"""The tools that Triton needs, and the remedy for each that is missing."""

import pytest

from dspark.process.installation import triton_needs


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """An empty folder that is both the PATH and Python's folder of headers."""
    monkeypatch.setattr(triton_needs.system, "IS_LINUX", True)
    monkeypatch.setattr(triton_needs.shutil, "which", lambda name: name if (tmp_path / name).exists() else None)
    monkeypatch.setattr(triton_needs.sysconfig, "get_path", lambda name: str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    return tmp_path


def test_each_missing_tool_is_named_with_its_package(machine, capsys):
    triton_needs.warn_if_missing()
    assert (
        "a C compiler and Python's headers: on Debian or Ubuntu, run `sudo apt install gcc" in capsys.readouterr().err
    )
    (machine / "clang").touch()
    assert "needs Python's headers" in triton_needs.describe_missing()
    (machine / "Python.h").touch()
    triton_needs.warn_if_missing()
    assert not capsys.readouterr().err


def test_the_compiler_is_the_one_that_cc_names(machine, monkeypatch):
    for name in ("gcc", "Python.h"):
        (machine / name).touch()
    monkeypatch.setenv("CC", "absent")
    assert "needs a C compiler:" in triton_needs.describe_missing()
