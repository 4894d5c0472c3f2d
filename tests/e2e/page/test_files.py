"""The page's static files are served without a key, and ship with the licences of their libraries."""

import re
import tomllib
from pathlib import Path

import pytest

from dspark_spark.http.key_guard import STATIC_PATHS
from dspark_spark.page_files import FILES, FOLDER


def test_what_the_page_refers_to_is_served_without_a_key():
    scripts = "".join(path.read_text("utf-8") for path in FOLDER.glob("*.*js"))
    imports = re.findall(r'"\./(.*?)"', scripts)
    fonts = re.findall(r"url\(([^)]*woff2)\)", (FOLDER / "katex" / "katex.min.css").read_text("utf-8"))
    assert imports
    assert fonts
    needed = {f"/ui/{name}" for name in imports} | {f"/ui/katex/{name}" for name in fonts}
    assert needed <= FILES.keys() <= STATIC_PATHS


def test_served_files_and_licences_ship():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    patterns = project["tool"]["setuptools"]["package-data"]["dspark_spark.ui"]
    licences = {script.with_name("LICENSE") for script in FOLDER.glob("*/*js")}
    needed = {FOLDER / name for name, _ in FILES.values()} | licences
    assert needed <= {path for pattern in patterns for path in FOLDER.glob(pattern)}


@pytest.mark.parametrize("library", ["markdown-it", "katex", "highlight"])
def test_a_librarys_note_names_its_version(library):
    version = (FOLDER / library / "README.md").read_text("utf-8").split()[2]
    (script,) = (FOLDER / library).glob("*js")
    assert re.search(rf'[ "]{re.escape(version)}[ "]', script.read_text("utf-8"))
