"""Installations of release 0.7.0 and of today's code, and the manual's steps from one to the other."""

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

    def run(self, *words):
        subprocess.run([self.python, "-P", "-m", "dspark.cli", *words], check=True)

    def has_loaded_kernels(self, process):
        """Return whether the process has mapped the very file that is installed now. A replaced one is `(deleted)`."""
        (kernels,) = self.site_packages.glob("dspark/native/_step.*")
        return f" {kernels}\n" in Path(f"/proc/{process.pid}/maps").read_text()


@pytest.fixture(scope="module")
def release_tree(tmp_path_factory):
    if compiled := os.environ.get("DSPARK_TEST_RELEASE_TREE"):
        return Path(compiled)
    tree = unpack_release(tmp_path_factory.mktemp("release"), RELEASE)
    subprocess.run([sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=tree, check=True)
    return tree
