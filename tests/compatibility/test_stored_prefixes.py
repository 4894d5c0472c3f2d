"""A folder of `--prefix-cache-dir` in format 1 gives its hit. Its target is a toy, whose arithmetic never changes.

It lies in an archive, because its names are too long for a clone on Windows. A new format gets one of its own:
`python -m tests.compatibility.test_stored_prefixes tests/compatibility/prefixes-2`.
"""

import shutil
import sys
import tempfile
from pathlib import Path

import pytest

from tests.compatibility.stored_prefixes import cached

pytestmark = pytest.mark.system


def test_rows_and_a_state_of_format_1_are_a_hit(tmp_path):
    shutil.unpack_archive(Path(__file__).with_name("prefixes-1.zip"), folder := tmp_path / "folder")
    folder.chmod(0o700)
    assert [cached(tmp_path / "empty"), cached(folder)] == [0, 320]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as written:
        cached(Path(written))
        shutil.make_archive(sys.argv[1], "zip", written)
