"""The list of checks. To add one, add a line to `CHECKS`. A new slow test needs no line."""

import shlex
import sys
from dataclasses import dataclass
from pathlib import PurePosixPath

from tests.release import needs
from tests.release.needs import Need

PYTHON = shlex.quote(sys.executable)
DSPARK = f"{PYTHON} -m dspark.cli"


@dataclass(frozen=True)
class Check:
    """A shell command that runs in the checkout's root, and exits with 0 if the check has passed.

    The variable `OUT` names an empty folder for its reports.
    """

    name: str
    command: str
    minutes: float
    """About how long it takes on two idle cores."""
    needs: tuple[Need, ...] = ()
    runs_pytest: bool = False
    """pytest also exits with 0 when it skips tests, so its output is read too."""
    in_background: bool = False
    """It leaves the processor mostly idle, and runs beside the other checks."""

    @property
    def timeout_s(self) -> float:
        """Leave time for a slower or busier machine, and for a first run's downloads."""
        return 60 * (4 * self.minutes + 15)


@dataclass(frozen=True)
class Tests:
    """The marked tests of a file or folder, without those of the other `Tests` that lie inside it."""

    name: str
    path: str
    minutes: float
    needs: tuple[Need, ...] = ()
    markers: str = "slow or install or expensive"
    is_isolated: bool = False
    """They start another project's program, which must not reach any network."""
    preparation: str = ""
    """A command that runs first, and has the network."""


def isolate(command: str) -> str:
    """Wrap `command` in a network namespace that has only loopback."""
    return f"{needs.UNSHARE_NETWORK} sh -c {shlex.quote(f'ip link set lo up && HF_HUB_OFFLINE=1 {command}')}"


def split_tests(parts: list[Tests]) -> list[Check]:
    """Make a check of each part. Every marked test under one of the paths is in exactly one of the checks."""
    checks = []
    for part in parts:
        inner_paths = [other.path for other in parts if PurePosixPath(part.path) in PurePosixPath(other.path).parents]
        arguments = ["-ra", "--durations=5", "-m", part.markers, part.path]
        arguments += [f"--ignore={path}" for path in inner_paths]
        command = f"{PYTHON} -m pytest {shlex.join(arguments)}"
        all_needs = part.needs
        if part.is_isolated:
            command = isolate(command)
            all_needs += (needs.network_namespaces,)
        if part.preparation:
            command = f"{part.preparation} && {command}"
        checks.append(Check(part.name, command, part.minutes, all_needs, runs_pytest=True))
    return checks


def chaos(name: str, options: str, minutes: float, *more_needs: Need, in_background: bool = False) -> Check:
    """Make a check of `dspark chaos`, which is isolated because it uses OpenAI's client, and mDNS to pair machines."""
    command = isolate(f'{DSPARK} chaos {options} --minutes {minutes} --report "$OUT"')
    return Check(name, command, minutes + 1, (needs.network_namespaces, *more_needs), in_background=in_background)


def fuzzer(name: str, module_and_options: str, minutes: float, *its_needs: Need) -> Check:
    return Check(name, f'{PYTHON} -m {module_and_options} --out "$OUT"', minutes, its_needs)


def rdma(part: str, minutes: float) -> Check:
    return Check(f"rdma-{part}", f"make test-rdma PARTS={part}", minutes, (*EMULATED_SYSTEM, UCXX), runs_pytest=True)


GCC = needs.programs("gcc")
LLAMA_CPP = needs.package("llama_cpp", "make optional")
UCXX = needs.package("ucxx", "make optional")
NEMO = needs.package("nemo_automodel", "pip install --no-deps nemo-automodel==0.7.0")
BROWSER = (needs.programs("chromium"), needs.package("playwright", "pip install -e .[browser]"))
EMULATED_SYSTEM = (needs.debian_on_x86, needs.programs("micromamba"))
LLAMA_SERVER = needs.variable("DSPARK_TEST_LLAMA_SERVER", "llama.cpp's `llama-server`")
LLAMA_PEER = (
    LLAMA_SERVER,
    needs.variable("DSPARK_TEST_LLAMA_CPP", "llama.cpp's sources"),
    needs.package("sentencepiece", "pip install sentencepiece"),  # for llama.cpp's converter
)
TEMPLATES = needs.variable("DSPARK_TEST_TEMPLATES", "a folder of chat templates")
VLLM_RIG = needs.variable("DSPARK_VLLM_RIG", "the folder that `tests/plugin/vllm-cpu-rig.sh` has made")
ROUTER = (needs.programs("haproxy"), needs.network_namespaces)
HAPROXY_3 = needs.variable("DSPARK_TEST_HAPROXY_3", "the program of a HAProxy 3")
OPEN_WEBUI = (
    needs.variable("DSPARK_TEST_OPEN_WEBUI", "the program `open-webui`"),
    needs.variable("DSPARK_TEST_EMBEDDING_GGUF", "a GGUF of all-MiniLM-L6-v2"),
    LLAMA_CPP,
    *BROWSER,
)
OPENCODE = needs.variable("DSPARK_TEST_OPENCODE", "the program `opencode`")
QUANTISERS = (
    needs.package("compressed_tensors", "pip install compressed-tensors"),
    needs.package("modelopt", "pip install nvidia-modelopt"),
)
HTTP_TESTS = " ".join(
    f"tests/spark/http/test_http_{topic}.py"
    for topic in [
        "agents",
        "client",
        "coding_agents",
        "disconnect",
        "features",
        "generation",
        "images",
        "messages",
        "stream",
        "usual_requests",
    ]
)
"""The tests of the APIs. They leave out the files about the server's own socket and limits."""
PULL_THREE_MODELS = " && ".join(
    f"{DSPARK} pull HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M", "1.7B")
)
EVERY_TEST = "slow or not slow"


def on_vllm(name: str, path: str, minutes: float) -> Tests:
    download = f"{DSPARK} pull HuggingFaceTB/SmolLM2-135M-Instruct"
    return Tests(name, path, minutes, (VLLM_RIG,), is_isolated=True, preparation=download)


TESTS = [
    # Mixed versions work together, and what a release has offered or stored stays.
    Tests("compatibility-wire", "tests/compatibility/test_released_wire.py", 6, markers=EVERY_TEST),
    Tests("compatibility-stored", "tests/compatibility", 8, (LLAMA_CPP,), markers=EVERY_TEST),
    Tests("slow-cache", "tests/spark/engine/cache", 5),
    Tests("slow-verifier", "tests/spark", 3),
    Tests("slow-differential", "tests/differential", 8, (LLAMA_CPP,)),
    Tests("differential-serving", "tests/differential/serving", 30),
    Tests("slow-drafters", "tests/drafters", 2),
    Tests("slow-models", "tests/models", 4),
    Tests("slow-triton", "tests/models/engines/on_torch/test_coded_on_gpu.py", 5),
    Tests("slow-startup", "tests/startup", 2, (LLAMA_CPP,)),
    Tests("slow-parallel", "tests/parallel", 2),
    Tests("slow-native", "tests/native", 3),
    Tests("slow-e2e", "tests/e2e", 6),
    Tests("ucx-proxy", "tests/e2e/test_ucx_proxy_faults.py", 1, (UCXX,)),
    Tests("slow-embedded", "tests/e2e/test_embedded.py", 3),
    Tests("child-servers", "tests/children", 12, ROUTER, markers=EVERY_TEST),
    Tests("slow-launcher", "tests/launcher", 4),
    Tests("slow-schedulers", "tests/launcher/test_schedulers.py", 3),
    Tests("slow-kubernetes", "tests/launcher/test_kubernetes.py", 10),
    Tests("router", "tests/router", 6, ROUTER, markers=EVERY_TEST),
    Tests("router-apply", "tests/launcher/test_service.py", 1, ROUTER, markers=EVERY_TEST),
    Tests("router-data-parallel", "tests/data_parallel", 1, ROUTER, markers=EVERY_TEST),
    Tests("several-models", "tests/multi_model", 1, markers=EVERY_TEST),
    Tests("weights-ternary", "tests/models/engines/packed/test_ternary.py", 1, (GCC,), markers=EVERY_TEST),
    Tests("weights-rotated", "tests/drafters/test_rotated_targets.py", 2, markers=EVERY_TEST),
    Tests("slow-plugin", "tests/plugin", 3),
    Tests("slow-bench", "tests/lab/bench", 10),
    Tests("slow-lab", "tests/lab", 8, is_isolated=True),
    Tests("slow-page", "tests/page", 3, BROWSER, is_isolated=True),
    Tests("soak-planted-leak", "tests/lab/chaos/test_small_leak.py", 7, (LLAMA_CPP,), is_isolated=True),
    # This one takes every marked test that no other line names.
    Tests("slow-other", "tests", 4),
    Tests("published-weights", "tests/models/test_published_weights.py", 5),
    Tests("quantised-checkpoints", "tests/models/test_makers_libraries.py", 5, QUANTISERS),
    Tests("published-models", "tests/e2e/test_published_models.py", 6),
    Tests("published-templates", "tests/spark/chat/test_published_templates.py", 1, (TEMPLATES,)),
    Tests("peer-families", "tests/models/test_beside_llama_cpp.py", 5, LLAMA_PEER),
    Tests("peer-drafters", "tests/drafters/on_llama_cpp/test_beside_llama_server.py", 1, (LLAMA_SERVER,)),
    Tests("peer-mtp", "tests/drafters/mtp/test_trained.py", 4, LLAMA_PEER),
    Tests("peer-images", "tests/images/test_smolvlm.py", 3, LLAMA_PEER),
    Tests("peer-deepseek", "tests/drafters/deepseek_v4/test_beside_nvidia.py", 1, (NEMO,)),
    Tests(
        "client-open-webui",
        "tests/clients/test_open_webui.py",
        3,
        OPEN_WEBUI,
        is_isolated=True,
        preparation=" && ".join(f"{DSPARK} pull HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M")),
    ),
    Tests(
        "client-opencode",
        "tests/clients/test_opencode.py",
        5,
        (OPENCODE,),
        is_isolated=True,
        preparation=f"{DSPARK} pull ibm-granite/granite-4.0-350m",
    ),
    on_vllm("vllm-serving", "tests/plugin/test_in_vllm.py", 15),
    on_vllm("vllm-proxy", "tests/plugin/test_proxy_in_vllm.py", 3),
    on_vllm("vllm-sparing", "tests/plugin/test_sparing_vllm.py", 5),
    on_vllm("vllm-sampler", "tests/plugin/test_vllm_sampler.py", 4),
    on_vllm("vllm-sampled-drafts", "tests/plugin/test_sampled_drafts_in_vllm.py", 2),
    on_vllm("vllm-report", "tests/lab/bench/test_vllm_check.py", 4),
    # One test runs the newest wheel for ARM in dist/, which must be of this commit.
    Tests(
        "emulated-processors",
        "tests/native/test_other_processors.py",
        10,
        preparation="make wheels PLATFORMS=manylinux_2_17_aarch64",
    ),
    Tests("installed-packages", "tests/test_installed.py", 20),
    Tests("installed-tools", "tests/test_tool_installation.py", 12),
    Tests("installed-debian", "tests/test_clean_debian.py", 6),
]

CHECKS = [
    chaos(
        "soak",
        "--scenario joined-endurance --concurrency 3 --pause 3 --fault-every 180 --deadline 600",
        120,
        LLAMA_CPP,
        in_background=True,
    ),
    Check("prove", f'{DSPARK} prove --report "$OUT"', 10),
    Check("prove-two-ranks", f"{DSPARK} prove --quick --tp 2", 4),
    Check("simulator", f"{DSPARK} sim --rounds 200000 --seed 1", 4),
    Check("conformance", f'{DSPARK} conformance run --self --report "$OUT"', 2, (UCXX,)),
    Check("conformance-mutants", f"{DSPARK} conformance selftest", 2),
    Check("fuzz-wire", f'{DSPARK} fuzz --frames 1000000 --out "$OUT"', 2),
    fuzzer("fuzz-model-files", "tests.damaged_files.campaign --seed 1 --cases 10000", 4, GCC),
    fuzzer("fuzz-image-input", "tests.fuzzing.image_input --seed 1 --cases 10000", 2),
    fuzzer("fuzz-rank-frames", "tests.fuzzing.rank_frames --seed 1 --cases 5000", 2),
    fuzzer("fuzz-rank-sanitized", "tests.fuzzing.rank_frames --seed 2 --cases 1000 --sanitize", 2, GCC),
    chaos("chaos-mixed", "--scenario mixed", 3),
    chaos("chaos-joined", "--scenario joined --pair tiny --concurrency 4 --fault-every 5", 2),
    chaos("chaos-compute", "--scenario compute --pair tiny --concurrency 4 --fault-every 5", 2),
    chaos("chaos-stages", "--scenario stages --pair tiny --concurrency 4 --fault-every 5", 3),
    # This one also upgrades and scales with `dspark apply`, under load.
    Check("chaos-cluster", f"{PYTHON} -m tests.router.scenario chaos", 10, ROUTER),
    Check("chaos-streams", f"{PYTHON} -m tests.router.bench_relay losses", 6, ROUTER),
    Check(
        "router-haproxy-3",
        f'DSPARK_TEST_HAPROXY="$DSPARK_TEST_HAPROXY_3" {PYTHON} -m pytest -ra -m "{EVERY_TEST}" tests/router',
        6,
        (*ROUTER, HAPROXY_3),
        runs_pytest=True,
    ),
    Check(
        "http-through-router", f"{PYTHON} -m pytest -p tests.router.in_front {HTTP_TESTS}", 1, ROUTER, runs_pytest=True
    ),
    Check(
        "http-through-gateway",
        f"{PYTHON} -m pytest -p tests.differential.gateway_in_front tests/spark/http",
        1,
        runs_pytest=True,
    ),
    Check("several-models-real", f"{PULL_THREE_MODELS} && {PYTHON} -m tests.multi_model.bench_switching mixed", 7),
    *split_tests(TESTS),
    Check("wheels", "make wheels", 12),
    Check("windows", "make test-windows", 10, (*EMULATED_SYSTEM, needs.network_namespaces), runs_pytest=True),
    rdma("transport", 3),
    rdma("conformance", 3),
    rdma("rounds", 3),
    rdma("faults", 2),
    rdma("serving", 3),
    rdma("proxy", 4),
]
