"""The folders for a user's files must never move, because earlier releases have left files in them."""

from pathlib import Path

import pytest

from dspark.process.files.user_folders import user_folder


@pytest.mark.parametrize(
    ("kind", "default"),
    [("cache", ".cache"), ("config", ".config"), ("data", ".local/share"), ("state", ".local/state")],
)
def test_a_variable_replaces_the_default_unless_it_is_empty(monkeypatch, tmp_path, kind, default):
    variable = f"XDG_{kind.upper()}_HOME"
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv(variable, raising=False)
    assert user_folder(kind) == tmp_path / default / "dspark"
    monkeypatch.setenv(variable, "")
    assert user_folder(kind) == tmp_path / default / "dspark"
    monkeypatch.setenv(variable, "~/elsewhere")
    assert user_folder(kind) == tmp_path / "elsewhere" / "dspark"


def test_an_unknown_home_is_an_error_only_on_request(monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", "~nobody-has-this-name")
    assert user_folder("data") == Path("~nobody-has-this-name", "dspark")
    with pytest.raises(RuntimeError):
        user_folder("data", needs_home=True)
