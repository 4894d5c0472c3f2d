"""Installations of earlier releases and of today's code, and the manual's steps from one to the other."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.compatibility.record_wire import ROOT, unpack_release
from tests.release.installation import PACKAGES

RELEASE = "64aadabd"
GUIDE = (ROOT / "docs/guides/clusters.md").read_text("utf-8").partition("### Upgrade to a new release")[2]
GUIDE += (ROOT / "CHANGELOG.md").read_text("utf-8").partition("#### If you launched a cluster with 0.7.0")[2]
_AVX2_AT_MOST = """
_detect_instructions = usable_instructions

def usable_instructions():
    return tuple(name for name in _detect_instructions() if "avx512" not in name and "vnni" not in name)
"""


class Environment:
    """A virtual environment with a dspark of its own, and with the libraries of this one."""

    def __init__(self, folder, tree):
        venv.create(folder, symlinks=True)
        self.python = folder / "bin" / "python"
        self.site_packages = Path(sysconfig.get_path("purelib", vars={"base": folder}))
        libraries = [path for path in sys.path if path.endswith("site-packages")]
        (self.site_packages / "libraries.pth").write_text("\n".join(libraries))
        self.install(tree)

    def install(self, tree):
        """Replace the packages by new files, as pip does."""
        for package in PACKAGES:
            installed = self.site_packages / Path(package).name
            shutil.rmtree(installed, ignore_errors=True)
            shutil.copytree(tree / package, installed)

    def limit_to_avx2(self):
        """Make a release up to 0.8.0 write today's texts. On x86 it does so only with AVX2, and has no such option."""
        with (self.site_packages / "dspark/native/step_library.py").open("a") as module:
            module.write(_AVX2_AT_MOST)

    def run(self, *words):
        subprocess.run([self.python, "-P", "-m", "dspark.cli", *words], check=True)

    def has_loaded_kernels(self, process):
        """Return whether the process has mapped the very file that is installed now. A replaced one is `(deleted)`."""
        (kernels,) = self.site_packages.glob("dspark/native/_step.*")
        return f" {kernels}\n" in Path(f"/proc/{process.pid}/maps").read_text()


def compile_release(folder, commit, variable):
    """Return a compiled checkout of `commit`. The environment's `variable` may name one that exists already."""
    if compiled := os.environ.get(variable):
        return Path(compiled)
    tree = unpack_release(folder, commit)
    subprocess.run([sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=tree, check=True)
    return tree


@pytest.fixture(scope="module")
def release_tree(tmp_path_factory):
    return compile_release(tmp_path_factory.mktemp("release"), RELEASE, "DSPARK_TEST_RELEASE_TREE")
