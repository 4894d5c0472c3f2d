"""Models the cycles of the CPU kernels on processors that this machine is not. Its figures are not timings.

Run `python -m tests.benchmarks.bench_kernel_model i8mm --compiler zig --kernels Q4_K,head,attention --rows 5`.

It compiles one instruction set's kernels, records under QEMU which instructions a call executes, and lets llvm-mca
schedule that record. Caches, memory, branch prediction and dependencies through memory are not modelled. On Skylake,
the matmuls of five rows were modelled within 15 % of their timings. ARM has no such check, so take differences under
20 % as ties.

It runs on any Linux machine with QEMU 7.2 or later (Debian's `qemu-user`) and a GCC for the set's architecture. Cycles
also need `llvm-mca-22` and `llvm-objdump-22` (conda-forge's `llvm-tools`), without which it only counts instructions.
The wheels are compiled by zig, for which the `ziglang` of `setup.py` must be installed, or `zig` be on the PATH.

QEMU lacks AVX-512 and VNNI, so the probe steps over their instructions. That leaves a kernel's path unchanged as long
as only its data pass through them.

Every figure is for 256 multiply-adds, or for 256 inputs of a quantiser. `stack` counts the vector loads and stores on
the stack, which are spills or local arrays, and `copies` the moves between vector registers.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.modelled_cores import CORES

HERE = Path(__file__).resolve().parent
MCA = "llvm-mca-22"
OBJDUMP = "llvm-objdump-22"
SETS = {
    "avx2": ("x86_64", "alderlake"),
    "avx_vnni": ("x86_64", "alderlake"),
    "avx512": ("x86_64", "skylake"),
    "vnni": ("x86_64", "zen4,zen5,xeon"),
    "dotprod": ("aarch64", "n1,oryon"),
    "i8mm": ("aarch64", "v2,x925,oryon"),
}
"""The architecture and the default cores of each file in `isa/`."""
PROBES = {
    "head": 'MATMUL("head", Q8_0, 0)',
    "attention": 'ATTENTION("attention", attend_int16, FORMAT_KV_INT16)',
    "attention_f16": 'ATTENTION("attention_f16", attend_floats, FORMAT_F16)',
    "quantizer": 'QUANTIZER("quantizer", ACT_INT8_BOUNDED)',
    "quantizer_Q4_K": 'QUANTIZER("quantizer_Q4_K", ACT_INT8_FOR_Q4_K)',
}
"""The cases of `kernel_probe.c`. Any other name is a layout of weights, with int8 activations."""
FLAGS = ["-std=gnu11", "-O2", "-g0", "-ffp-contract=off", "-fvisibility=hidden", "-fPIC", "-fwrapv", "-DNDEBUG"]
"""The flags of pyproject.toml and setup.py."""
STACK_ACCESS = re.compile(r"^(?=.*%[xyz]mm).*\(%rsp|^(ld|st)\w+\s+[qds]\d.*\[(sp|x29)")
REGISTER_COPY = re.compile(r"vmov[adu]\w+\s+%[xyz]mm\d+, %[xyz]mm\d+$|mov\s+v\d+\.16b, v")


class Trace(NamedTuple):
    """The addresses of the instructions that one call executed, and the units of work by which figures are divided."""

    kernel: str
    rows: int
    units: int
    addresses: list[int]


def output_of(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def build_probe(options, architecture, program):
    gcc = f"{architecture}-linux-gnu-gcc"
    compiler = [gcc]
    if options.compiler == "zig":
        zig = ["zig"] if shutil.which("zig") else [sys.executable, "-m", "ziglang"]
        compiler = [*zig, "cc", "-target", f"{architecture}-linux-gnu.2.17"]
        if architecture == "x86_64":
            compiler.append("-fomit-frame-pointer")
    probes = [PROBES.get(name, f'MATMUL("{name}", {name}, 1)') for name in options.kernels.split(",")]
    macros = {
        "_GNU_SOURCE": "",
        "ISA_FILE": f'"{options.checkout.resolve()}/dspark/native/step/isa/step_{options.isa}.c"',
        f"step_{options.isa}": "static unused_table",
        "PROBES": " ".join(probes),
        "ROW_COUNTS": options.rows,
    }
    definitions = [f"-D{name}={value}" for name, value in macros.items()]
    output_of(*compiler, *FLAGS, "-w", *definitions, "-c", HERE / "kernel_probe.c", "-o", f"{program}.o")
    output_of(gcc, "-static", f"{program}.o", "-lm", "-o", program)


def record_traces(architecture, program):
    """Run the probe under QEMU, and return a trace for each of its cases."""
    qemu = f"qemu-{architecture}"
    log = program.with_suffix(".log")
    single_step = "-one-insn-per-tb" if "one-insn-per-tb" in output_of(qemu, "-h") else "-singlestep"
    cases = output_of(qemu, "-cpu", "max", single_step, "-d", "exec,nochain", "-D", log, program).splitlines()
    runs = []
    is_traced = False
    # A line of the log ends with the name of the function. Returns from signal handlers have none.
    for address, function in re.findall(r"\[\w+/(\w+)/.*\] ?(.*)", log.read_text()):
        if function == "trace_begin":
            if not is_traced:
                runs.append([])
            is_traced = True
        elif function == "trace_end":
            is_traced = False
        elif is_traced and function not in ("skip_instruction", "__restore_rt", ""):
            runs[-1].append(int(address, 16))
    return [
        Trace(kernel, int(rows), int(units), run)
        for (kernel, rows, units), run in zip(map(str.split, cases), runs, strict=True)
    ]


def disassemble(program, addresses):
    """Return the instruction at each address. Only the code around them is read, since the C library is large."""
    spans = []
    for address in sorted(addresses):
        if not spans or address - spans[-1][1] > 40_000:
            spans.append([address, address])
        spans[-1][1] = address + 16
    command = [OBJDUMP, "-d", "--no-show-raw-insn", program]
    listing = "".join(
        output_of(*command, f"--start-address={start}", f"--stop-address={stop}") for start, stop in spans
    )
    texts = {int(address, 16): text for address, text in re.findall(r"(?m)^ +([0-9a-f]+): +\t(.*)", listing)}
    return {address: prepare_for_mca(texts[address]) for address in addresses}


def prepare_for_mca(instruction):
    """Make a disassembled instruction valid input. A call becomes a jump, which llvm-mca can model."""
    instruction = re.sub(r"\s+(# |//).*", "", instruction).strip()
    instruction = re.sub(r"0x[0-9a-f]+ <.*>", "start", instruction)
    instruction = re.sub(r"^(callq|retq|notrack).*", "jmp start", instruction)
    instruction = re.sub(r"^(vzeroupper|endbr64|nop).*", "nop", instruction)
    return re.sub(r"^(bl|blr|ret)\b.*", "b start", instruction)


def model_cycles(instructions, architecture, core_name):
    core = CORES[core_name]
    repaired = {text: text for text in instructions}
    for pattern, substitute in core.repairs:
        repaired = {original: re.sub(pattern, substitute, text) for original, text in repaired.items()}
    command = [MCA, f"-mtriple={architecture}", *core.options, "-iterations=1", "-all-views=false", "-summary-view"]
    source = "\n".join(["start:", *(repaired[text] for text in instructions)])
    report = output_of(*command, "-skip-unsupported-instructions=any", input=source, stderr=subprocess.DEVNULL)
    skipped_share = 1 - int(re.search(r"Instructions: +(\d+)", report)[1]) / len(instructions)
    if skipped_share > 0.01:
        print(f"warning: the model of {core_name} lacks {skipped_share:.0%} of the next case's instructions")
    return int(re.search(r"Total Cycles: +(\d+)", report)[1])


def print_figures(options, architecture, program, traces):
    has_llvm = shutil.which(MCA) and shutil.which(OBJDUMP)
    cores = (options.cores or SETS[options.isa][1]).split(",")
    if has_llvm:
        print("The columns of cores are modelled cycles, not timings.")
        headings = ["instructions", "stack", "copies", *cores]
        code = disassemble(program, {address for trace in traces for address in trace.addresses})
    else:
        print(f"Cycles are not modelled, because {MCA} and {OBJDUMP} are not on the PATH.")
        headings = ["instructions"]
    print(f"{'kernel':16}rows" + "".join(f"{heading:>14}" for heading in headings))
    for trace in traces:
        figures = [len(trace.addresses)]
        if has_llvm:
            instructions = [code[address] for address in trace.addresses]
            program.with_name(f"{trace.kernel}.{trace.rows}.s").write_text("\n".join(instructions))
            figures += [len(list(filter(kind.match, instructions))) for kind in (STACK_ACCESS, REGISTER_COPY)]
            figures += [model_cycles(instructions, architecture, core) for core in cores]
        cells = "".join(f"{figure / trace.units:14.1f}" for figure in figures)
        print(f"{trace.kernel:16}{trace.rows:4}{cells}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("isa", choices=SETS)
    parser.add_argument("--compiler", choices=["gcc", "zig"], default="gcc")
    parser.add_argument(
        "--kernels",
        default="Q4_K,Q6_K,Q8_0,Q4_0,MXFP4,head,quantizer",
        help=f"layouts of weights, or some of {','.join(PROBES)}; head is Q8_0 with int16 activations",
    )
    parser.add_argument("--rows", default="1,5,TILE_ROWS", help="the numbers of tokens in a matmul, or of queries")
    parser.add_argument("--cores", help=f"some of {','.join(CORES)}")
    parser.add_argument("--checkout", type=Path, default=HERE.parents[1], help="the repository whose kernels to model")
    parser.add_argument("--keep", type=Path, help="a folder in which the program and its traces stay")
    options = parser.parse_args()
    if options.cores and not set(options.cores.split(",")) <= set(CORES):
        parser.error(f"--cores takes some of {','.join(CORES)}")
    if options.isa in ("avx512", "vnni") and options.compiler == "gcc" and "attention" in options.kernels:
        parser.error("attention with AVX-512 needs --compiler zig: GCC's code moves its counters through those vectors")
    architecture = SETS[options.isa][0]
    for tool in (f"{architecture}-linux-gnu-gcc", f"qemu-{architecture}"):
        if not shutil.which(tool):
            parser.error(f"{tool} is not on the PATH")
    with tempfile.TemporaryDirectory() as temporary:
        program = (options.keep or Path(temporary)).resolve() / "probe"
        program.parent.mkdir(parents=True, exist_ok=True)
        build_probe(options, architecture, program)
        print_figures(options, architecture, program, record_traces(architecture, program))


if __name__ == "__main__":
    main()
