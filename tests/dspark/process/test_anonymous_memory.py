"""The measure of leaks does not fall when the kernel reclaims pages."""

import subprocess
import sys

import psutil
import pytest

from dspark.process.memory.anonymous_memory import anonymous_kib
from tests.support.processes import ROOT

LEAK_AND_PAGE_OUT = """
import mmap, os, sys, zlib
from tests.support.paging import page_out
weights = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
zlib.crc32(weights)
input("loaded\\n")
leaked = [os.urandom(1024) for _ in range(int(sys.argv[2]))]
page_out()
input("paged out\\n")
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("leaked_kib", [0, 16_384])
def test_a_leak_shows_although_the_resident_size_falls(tmp_path, leaked_kib):
    weights = tmp_path / "weights"
    weights.write_bytes(bytes(32 << 20))
    command = [sys.executable, "-c", LEAK_AND_PAGE_OUT, weights, str(leaked_kib)]
    sizes_kib = []
    resident_bytes = []
    with psutil.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        for _ in child.stdout:
            sizes_kib.append(anonymous_kib(child.pid))
            resident_bytes.append(child.memory_info().rss)
            print(file=child.stdin, flush=True)
    assert resident_bytes[1] < resident_bytes[0]
    assert sizes_kib[1] - sizes_kib[0] == pytest.approx(leaked_kib, abs=6144)  # heaps may grow by huge pages
    assert anonymous_kib(child.pid) == 0


def test_swapped_pages_count(tmp_path):
    """Many machines have no swap, so the test above cannot show this everywhere."""
    (tmp_path / "7").mkdir()
    fields = {"VmRSS": 5100, "RssAnon": 100, "RssFile": 5000, "VmSwap": 20}
    (tmp_path / "7" / "status").write_text("".join(f"{name}:\t{kib:8} kB\n" for name, kib in fields.items()))
    assert anonymous_kib(7, tmp_path) == 120
