"""Makes the editable installation of dspark in this environment independent of its `.pth` file.

In a folder that iCloud syncs, macOS marks everything below `.venv` as hidden, and Python skips a hidden `.pth` file.
It still imports hidden modules. So each package gets a stub in `site-packages`, which imports it from the clone.
Symbolic links would not do, because a later `pip install` would write through them into the clone.
"""

import sysconfig
import tomllib
from pathlib import Path

CLONE = Path(__file__).resolve().parent.parent
STUB = '''"""Imports this package from dspark's clone. See deploy/import_stubs.py there."""

import sys
from importlib.util import module_from_spec, spec_from_file_location

spec = spec_from_file_location(__name__, {init_file!a})
package = sys.modules[__name__] = module_from_spec(spec)
spec.loader.exec_module(package)
'''


def main() -> None:
    """Write a stub for each top-level package."""
    settings = tomllib.loads((CLONE / "pyproject.toml").read_text(encoding="utf-8"))
    site_packages = Path(sysconfig.get_path("purelib"))
    for name, folder in settings["tool"]["setuptools"]["package-dir"].items():
        if "." not in name:
            stub = STUB.format(init_file=str(CLONE / folder / "__init__.py"))
            (site_packages / f"{name}.py").write_text(stub, encoding="utf-8")


if __name__ == "__main__":
    main()
