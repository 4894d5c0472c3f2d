"""The processor cores of `bench_kernel_model`: their names in LLVM 22, and repairs to what it believes about them.

A repair replaces an instruction by another that has the real one's cost. Those costs are inferred from the cores'
known designs, and were not measured.
"""

from typing import NamedTuple


class Core(NamedTuple):
    """The options of llvm-mca for a core, and its repairs, each a regular expression and its substitute."""

    options: list[str]
    repairs: list[tuple[str, str]]


_X86_REPAIRS = [
    # LLVM gives Zen 4 half of its rate of VNNI. The real instruction has the pipes and the latency of an FMA.
    (r"(\{vex\}\s*)?vpdp(busd|wssd)s?", "vfmadd231ps"),
    # It charges a vector pipe for a broadcast from memory, which is only a load.
    (r"vp?broadcast(ss|sd|d|q)(?=\s.*\()", "vmovups"),
]
_HALF_WIDTH = [
    (r"v(extract|insert)([if])(32x8|64x4)", r"v\1\g<2>32x4"),
    (r"vbroadcast([if])(32x8|64x4)", r"vbroadcast\g<1>32x4"),
    (r"%ymm(?=.*%zmm)", "%xmm"),
    (r"(%zmm.*)%ymm", r"\1%xmm"),
    (r"\{1to8\}(?=.*%zmm)", "{1to4}"),
    (r"\{1to16\}", "{1to8}"),
    (r"%zmm", "%ymm"),
]
"""LLVM takes Zen 5 for Zen 4. The real one does with 512 bits what Zen 4 does with 256."""
_TWO_PORTS = [(r"vp(add|sub)[bwdq](?=\s.*%zmm)", "vpandd"), (r"vpternlog([dq])\s+\$\w+,(?=.*%zmm)", r"vpand\1")]
"""LLVM lets Intel's cores add 512-bit integers on port 1, which is closed to such instructions."""
_CLEARED_REGISTERS = [(r"v(?:pxor|xorps)\s+(%\w+), \1, \1$", r"vmovups (%rip), \1")]
"""The model of Alder Lake does not know that clearing a register ends a dependency."""
_MISSING_ON_ORYON = [
    (r"(sdot.*)\.4b\[\d\]", r"\1.16b"),
    (r"(?:[su]cvtf|fneg|fabs)\s+(v\d+\.4s), (v\d+\.4s).*", r"fadd \1, \2, \2"),
    (r"prfu?m\s+\w+, \[(\w+).*", r"add x18, \1, #1"),
]

CORES = {
    "skylake": Core(["-mcpu=skylake-avx512"], _X86_REPAIRS + _TWO_PORTS),
    "zen3": Core(["-mcpu=znver3"], _X86_REPAIRS),
    "zen4": Core(["-mcpu=znver4"], _X86_REPAIRS),
    "zen5": Core(["-mcpu=znver4", "-dispatch=8"], _X86_REPAIRS + _HALF_WIDTH),
    # LLVM's sapphirerapids and icelake-server lack the second 512-bit FMA unit of real Xeons.
    "xeon": Core(["-mcpu=cascadelake", "-mattr=+avx512vbmi,+gfni"], _X86_REPAIRS + _TWO_PORTS),
    "alderlake": Core(["-mcpu=alderlake"], _CLEARED_REGISTERS),
    "n1": Core(["-mcpu=neoverse-n1", "-dispatch=4"], []),
    "v2": Core(["-mcpu=neoverse-v2"], []),
    # This is LLVM's Neoverse V3, which has four vector pipes instead of six.
    "x925": Core(["-mcpu=cortex-x925"], []),
    # It stands in for Apple's cores, which LLVM models as the Cyclone of 2013.
    "oryon": Core(["-mcpu=oryon-1", "-dispatch=8"], _MISSING_ON_ORYON),
}
