"""`dspark launch --systemd` warns of what the units' user cannot reach."""

import os
import pwd
import shlex
import subprocess
import tempfile
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from dspark.app.cli import app


@pytest.fixture
def folder():
    """A folder that everybody may enter, unlike pytest's. Its `home` is closed, as on Debian."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "home").mkdir(0o750)
        for file, mode in {"python": 0o755, "home/python": 0o755, "home/keys": 0o600, "keys": 0o600}.items():
            (folder / file).write_text("k" * 32)
            (folder / file).chmod(mode)
        (folder / "link").symlink_to(folder / "home/python")
        yield folder


def write_units(folder, **fields):
    """Return the command's warnings."""
    usual = {"target": "embedded", "python": "./python", "groups": {"main": {"threads": 1}}}
    (folder / "test.yaml").write_text(yaml.safe_dump(usual | fields))
    result = CliRunner().invoke(app, ["launch", str(folder / "test.yaml"), "--systemd", str(folder / "units")])
    assert result.exit_code == 0, result.exception
    return [line for line in result.output.splitlines() if line.startswith("warning: the units")]


@pytest.mark.parametrize(
    ("key", "path", "obstacle"),
    [
        ("directory", "home", "home"),
        ("directory", "home/new", "home"),
        ("python", "home/python", "home"),
        ("python", "link", "home"),
        ("api_key_file", "home/keys", "home"),
        ("api_key_file", "keys", "keys"),
    ],
)
def test_a_closed_path_is_named(folder, key, path, obstacle):
    (warning,) = write_units(folder, **{key: str(folder / path)})
    assert str(folder / path) in warning
    assert str(folder / obstacle) in warning


def test_the_owner_is_offered_as_the_units_user(folder):
    if os.geteuid() == 0:
        os.chown(folder / "home", pwd.getpwnam("nobody").pw_uid, -1)
    (warning,) = write_units(folder, directory=str(folder / "home"))
    assert f"`User={(folder / 'home').owner()}` in /etc/systemd/system/dspark-test-.service.d/user.conf" in warning


def test_open_paths_and_keys_that_systemd_copies_get_no_warning(folder):
    assert write_units(folder, secret_file=str(folder / "home/keys")) == []
    unit = next(folder.glob("units/**/*main*.service")).read_text()
    assert f"ExecStart={folder}/./python " in unit


def test_closed_weights_in_an_open_folder_get_one_warning(folder):
    for name in ("1.safetensors", "2.safetensors"):
        (folder / name).touch(0o600)
    (warning,) = write_units(folder, target=str(folder))
    assert str(folder / "1.safetensors") in warning


def test_a_closed_folder_in_a_variable_is_named(folder):
    (warning,) = write_units(folder, env={"HF_HOME": str(folder / "home/cache")})
    assert str(folder / "home/cache") in warning
    assert write_units(folder, env={"PATH": f"{folder}/home:/usr/bin"}) == []


@pytest.mark.parametrize("name", ["a$b", "o'neil", 'a"b', "a[1]"])
def test_an_interpreter_whose_path_systemd_refuses_is_started_by_a_shell(folder, name):
    (folder / name).write_text('#!/bin/sh\necho "$0" "$1"')
    (folder / name).chmod(0o755)
    assert write_units(folder, python=str(folder / name)) == []
    unit = next(folder.glob("units/**/*main*.service")).read_text()
    line = unit.partition("ExecStart=")[2].splitlines()[0]
    words = shlex.split(line.replace("$$", "$").replace("\\'", "'\\''"))  # from systemd's quoting to a shell's
    assert words[0] == "/bin/sh"
    assert subprocess.check_output(words, text=True) == f"{folder / name} -P\n"
