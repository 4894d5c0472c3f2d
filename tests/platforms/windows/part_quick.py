"""Tests of the usual suite on Windows' Python: those of its path that need neither torch nor a shell."""

import re
import zipfile

import pytest

from dspark.random_models.tiny_pair import write_target
from tests.platforms.windows.sources import EVERYWHERE, ROOT
from tests.support.link_keys import make_keys

FILES = {
    "system": ["dspark/process/test_system.py", "dspark/app/test_ports.py"],
    "transports": ["proto/test_wire_tcp.py", "proto/test_wire_transports.py"],
    "downloads": ["dspark/hub/test_downloads.py"],
}
LEFT_OUT = {
    "a_download_ends_with_its_parent": "it signals a process group",
    "(wrong_bytes and True)": "Wine makes no symbolic links",
    "by_its_pointer": "the same",
    "gits_sha256_format": "the same",
    "sigkill_in_mid_stream": "without fork it takes minutes",
    "a_second_socket_could_bind_beside_it": "Windows has no SO_REUSEPORT, with which it imitates macOS",
}
IMPORT_ALL = """
import importlib, sys
for name in open("modules.txt").read().split():
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name not in ("torch", "triton", "matplotlib"):
            raise
"""


@pytest.mark.parametrize("name", FILES)
def test_quick_tests_pass(wine, name):
    (folder := wine.home / name).mkdir()
    made = {
        "TINY_TARGET": wine.path(write_target(folder / "target")),
        "MADE_CERTIFICATES": wine.path(make_keys(folder).tls),
    }
    files = [f"tests/{file}" for file in FILES[name]]
    chosen = ("-k", " and ".join(f"not {words}" for words in LEFT_OUT))
    said = wine.run("-m", "pytest", *chosen, "--tb=short", "--basetemp", wine.home / "temp", *files, **made)
    assert " passed" in said


def test_the_build_asks_for_zig_and_packs_what_that_writes(wine):
    """zig is a script here: the real one has built for Windows, but never on it."""
    (folder := wine.home / "build").mkdir()
    (folder / "ziglang.py").write_text("import sys; open(sys.argv[-1], 'w').write(ascii(sys.argv))")
    hooks = "import backend; print(backend.get_requires_for_build_wheel()); backend.build_wheel('build')"
    paths = {"PYTHONPATH": f"{wine.path(folder)};{wine.path(ROOT / 'cpu')}", "PYTHONDONTWRITEBYTECODE": "1"}
    assert "['ziglang==" in wine.run("-c", hooks, **paths)
    with zipfile.ZipFile(*folder.glob("dspark_cpu-*-win_amd64.whl")) as wheel:
        assert b"'x86_64-windows-gnu'" in wheel.read("dspark/native/_step.cp314-win_amd64.pyd")


def test_every_module_of_the_path_imports(wine):
    names = (re.sub(r"^(proto|spark|workers)/|(/__init__)?\.py$", "", name).replace("/", ".") for name in EVERYWHERE)
    in_wheel = (name for name in names if not name.startswith("tests.lab.standard"))  # that rewrites a checkout
    (wine.home / "modules.txt").write_text("\n".join(name for name in in_wheel if not name.endswith("__main__")))
    wine.run("-c", IMPORT_ALL)
