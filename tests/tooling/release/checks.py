"""The list of checks. To add one, add a line under its subject in `LINES_BY_SUBJECT`. A new slow test needs no line."""

from pathlib import Path

from tests.tooling.release import needs
from tests.tooling.release.check import EVERY_TEST, PYTHON, Check, Tests, isolate, make_checks
from tests.tooling.release.needs import Need

DSPARK = f"{PYTHON} -m dspark.cli"
LATEST_RELEASE = (Path(__file__).parents[2] / "compatibility" / "releases.txt").read_text("utf-8").split()[-1]

INSTALLATION = "installation"
"""The resource of the checks that build or install. They share `dist/`, the folders in `~/.cache/dspark`, pip's and
micromamba's caches, and apt's lock."""
MEMORY = "memory"
"""The resource of the checks that need 10 GB of memory or more."""
VLLM_FOLDER = "vllm-rig"
"""The resource of the checks that run vLLM from the one rig."""


def chaos(name: str, options: str, minutes: float, *more_needs: Need) -> Check:
    """Make a check of `dspark chaos`, which is isolated because it uses OpenAI's client, and mDNS to pair machines."""
    command = isolate(f'{DSPARK} chaos {options} --minutes {minutes} --report "$OUT"')
    return Check(name, command, minutes + 1, (needs.network_namespaces, *more_needs))


def soak(part: str, options: str, minutes: float, *, in_background: bool = False) -> Check:
    """Make a check of `tests.dspark.soak`, which enters a network namespace by itself."""
    command = f'{PYTHON} -m tests.dspark.soak {part} {options} --minutes {minutes} --report "$OUT"'
    return Check(f"soak-{part}", command, minutes + 2, NAMESPACES, in_background=in_background)


def fuzzer(name: str, module_and_options: str, minutes: float, *its_needs: Need) -> Check:
    return Check(name, f'{PYTHON} -m {module_and_options} --out "$OUT"', minutes, its_needs)


def rdma(part: str, minutes: float) -> Check:
    command = f"make test-rdma PARTS={part}"
    return Check(f"rdma-{part}", command, minutes, (*EMULATED_SYSTEM, UCXX), runs_pytest=True, resource=INSTALLATION)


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
NAMESPACES = (needs.root, needs.network_namespaces)
SEVERAL_HOSTS = (*NAMESPACES, needs.programs("nsenter"))
SSH = needs.programs("ssh", "sshd", "ssh-keygen")
SLURM = needs.programs("slurmctld", "slurmd", "sbatch", "squeue", "munged", "mungekey")
RAY = needs.package("ray", "pip install -e .[ray]")
KUBERNETES = (
    needs.programs("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl"),
    needs.variable("LWS_CRD", "the file of the LeaderWorkerSet's CustomResourceDefinition"),
)
ARM_EMULATION = (
    needs.programs("gcc", "clang", "aarch64-linux-gnu-gcc", "qemu-aarch64"),
    needs.file("/usr/aarch64-linux-gnu/lib/libc.a", "Debian's `libc6-dev-arm64-cross`"),
)
EMBEDDING_GGUF = needs.variable("DSPARK_TEST_EMBEDDING_GGUF", "a GGUF of all-MiniLM-L6-v2")
OPEN_WEBUI = (
    needs.variable("DSPARK_TEST_OPEN_WEBUI", "the program `open-webui`"),
    EMBEDDING_GGUF,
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
SHORT_SOAK = "--pause 0.3 --fault-every 60"
"""The load with which half an hour has enough requests for a leak to show. It is too heavy for the background."""
FIRST_SEED = "not many_runs_match or [0-"
FEWER_SEEDS_ON_RANKS = "not (many_runs_match or they_do_with_every) or [0- or (many_runs_match and [1-)"
EVERY_FIFTH_SEED = "not (any_traffic or a_scope_cannot_tell or no_step_changes) or 0] or 5]"
FEWER_STARTS_OF_VLLM = "not (vllm_alone or two_pipeline_stages or are_refused)"
"""The first test runs no plugin, another test has three pipeline stages, and CI checks the refusals."""
NO_TESTS_OF_THE_TOOLS = (
    "not (test_prove.py or test_planted_bugs.py or test_worlds.py or test_stages.py or test_run.py"
    " or test_small_leak.py or test_short_runs.py)"
)
"""These files test the proof, the simulator, chaos and the fuzzers, which other checks run in full."""
DOWNLOAD_MINILM = (
    f"{PYTHON} -c 'import sys, huggingface_hub as hub; hub.snapshot_download(sys.argv[1], allow_patterns=sys.argv[2:])'"
    " sentence-transformers/all-MiniLM-L6-v2 config.json model.safetensors tokenizer.json tokenizer_config.json"
)
"""transformers reads these files for the reference vectors."""


def on_vllm(name: str, path: str, minutes: float, keywords: str = "") -> Tests:
    return Tests(
        name,
        path,
        minutes,
        (VLLM_RIG,),
        keywords=keywords,
        is_isolated=True,
        preparation=f"{DSPARK} pull HuggingFaceTB/SmolLM2-135M-Instruct",
        resource=VLLM_FOLDER,
    )


LINES_BY_SUBJECT: dict[str, list[Check | Tests]] = {
    "Losslessness": [
        Check("prove", f'{DSPARK} prove --report "$OUT"', 10),
        Check("prove-two-ranks", f"{DSPARK} prove --quick --tp 2", 4),
        Check("simulator", f"{DSPARK} sim --rounds 50000 --seed 1", 4),
        Tests("slow-differential", "tests/lab/differential", 8, (LLAMA_CPP,), keywords=FIRST_SEED),
    ],
    "Chaos and soaks": [
        chaos("soak", f"--scenario joined-endurance --concurrency 3 {SHORT_SOAK} --deadline 600", 30, LLAMA_CPP),
        soak("stages", SHORT_SOAK, 30),
        soak("replicas", "--pause 3 --fault-every 120", 120, in_background=True),
        chaos("chaos-mixed", "--scenario mixed", 3),
        chaos("chaos-compute", "--scenario compute --pair tiny --concurrency 4 --fault-every 5", 2),
        # This one also upgrades and scales with `dspark apply`, under load.
        Check("chaos-cluster", f"{PYTHON} -m tests.dspark.app.router.scenario chaos", 10, NAMESPACES),
        Tests("chaos-full-cluster", "tests/dspark/app/launcher/test_full_cluster.py", 4, NAMESPACES),
    ],
    "Fuzzing": [
        Check("fuzz-wire", f'{DSPARK} fuzz --frames 250000 --out "$OUT"', 2),
        fuzzer("fuzz-model-files", "tests.lab.damaged_files.campaign --seed 1 --cases 10000", 4, GCC),
        fuzzer("fuzz-image-input", "tests.lab.input_fuzzing.image_input --seed 1 --cases 10000", 2, LLAMA_CPP),
        fuzzer("fuzz-rank-frames", "tests.lab.input_fuzzing.rank_frames --seed 1 --cases 5000", 2),
        fuzzer("fuzz-rank-sanitized", "tests.lab.input_fuzzing.rank_frames --seed 2 --cases 1000 --sanitize", 2, GCC),
    ],
    "Earlier releases": [
        # Wire versions are negotiated, and what a release has stored opens whole.
        Tests(
            "compatibility-wire",
            "tests/compatibility/test_released_wire.py",
            12,
            # Every release serves with one drafter, and the latest with all.
            keywords=f"not released_processes or -tiny] or [{LATEST_RELEASE}-",
        ),
        Tests("compatibility-stored", "tests/compatibility", 8, (LLAMA_CPP, *NAMESPACES)),
    ],
    "Serving": [
        Tests("slow-verifier", "tests/spark", 10),
        Tests("slow-cache", "tests/spark/engine/cache", 5, keywords=EVERY_FIFTH_SEED),
        Tests("slow-drafters", "tests/dspark/drafters", 2),
        Tests("slow-startup", "tests/dspark/startup", 2, (LLAMA_CPP,)),
        Tests("slow-e2e", "tests/e2e", 12),
        Tests("unlike-processors", "tests/e2e/test_unlike_processors.py", 3),
        Tests("run-batch", "tests/dspark/offline/test_run_batch.py", 2, markers=EVERY_TEST),
        Tests("slow-embedded", "tests/e2e/test_embedded.py", 3),
    ],
    "Models and kernels": [
        Tests("slow-models", "tests/dspark/models", 4),
        Tests("slow-native", "tests/dspark/native", 3, (needs.programs("gcc", "clang"),)),
        Tests("slow-triton", "tests/dspark/models/engines/on_torch/test_coded_on_gpu.py", 5),
        Tests("weights-ternary", "tests/dspark/models/engines/packed/test_ternary.py", 1, (GCC,)),
        Tests("weights-rotated", "tests/dspark/drafters/test_rotated_targets.py", 2),
        Tests("quantised-checkpoints", "tests/dspark/models/test_makers_libraries.py", 5, QUANTISERS),
        Tests(
            "published-weights",
            "tests/dspark/models/test_published_weights.py",
            5,
            keywords="not SmolLM3",  # the largest model, which the next check serves
            resource=MEMORY,
        ),
        Tests("published-models", "tests/e2e/test_published_models.py", 6, resource=MEMORY),
        Tests("published-templates", "tests/spark/chat/test_published_templates.py", 3, (TEMPLATES,)),
        Tests("published-orders", "tests/spark/chat/test_no_lost_message.py", 2, (TEMPLATES,)),
    ],
    "Comparisons with other implementations": [
        Tests("peer-families", "tests/dspark/models/test_beside_llama_cpp.py", 5, LLAMA_PEER),
        Tests("peer-drafters", "tests/dspark/drafters/on_llama_cpp/test_beside_llama_server.py", 1, (LLAMA_SERVER,)),
        Tests("peer-mtp", "tests/dspark/drafters/mtp/test_trained.py", 4, LLAMA_PEER),
        Tests("peer-images", "tests/dspark/images/test_smolvlm.py", 3, LLAMA_PEER),
        Tests("peer-deepseek", "tests/dspark/drafters/deepseek_v4/test_beside_nvidia.py", 1, (NEMO,)),
        Tests("peer-deepseek-taps", "tests/dspark/drafters/deepseek_v4/test_taps.py", 1, (NEMO, LLAMA_CPP)),
        Tests("peer-drafter-ggufs", "tests/dspark/drafters/blocks/test_converted_gguf.py", 1, LLAMA_PEER),
        Tests("peer-companion", "tests/e2e/test_gguf_companion.py", 4, LLAMA_PEER),
    ],
    "Embeddings, reranking and decisions": [
        Tests("embeddings", "tests/e2e/embeddings", 2, (LLAMA_CPP, *NAMESPACES), markers=EVERY_TEST),
        Check(
            "embeddings-accuracy",
            f'{DOWNLOAD_MINILM} && {PYTHON} -m tests.benchmarks.bench_embeddings accuracy "$DSPARK_TEST_EMBEDDING_GGUF"'
            " --reference sentence-transformers/all-MiniLM-L6-v2",
            1,
            (EMBEDDING_GGUF, LLAMA_CPP, *NAMESPACES),
        ),
        Tests("reranking-and-decisions", "tests/e2e/reading", 2, (LLAMA_CPP,), markers=EVERY_TEST),
    ],
    "Ranks and pipeline stages": [
        Tests("slow-parallel", "tests/dspark/parallel", 6, keywords=FEWER_SEEDS_ON_RANKS),
        Tests("stages-bits", "tests/dspark/parallel/test_pipeline_bits.py", 2),
        Tests("stages-paired", "tests/e2e/test_paired_stages.py", 3, NAMESPACES),
        Tests("stages-evening", "tests/e2e/test_evening.py", 8, NAMESPACES),
    ],
    "Child servers and several models": [
        Tests("child-servers", "tests/e2e/children", 12, NAMESPACES),
        Tests("several-models", "tests/dspark/app/multi_model", 1),
        Tests("differential-serving", "tests/lab/differential/serving", 10, keywords="one_round or [1] or [2]"),
        Check(
            "http-through-gateway",
            f"{PYTHON} -m pytest -p tests.lab.differential.gateway_in_front tests/spark/http",
            1,
            runs_pytest=True,
        ),
    ],
    "The router and moved streams": [
        Tests("router", "tests/dspark/app/router", 6, NAMESPACES),
        Tests("router-data-parallel", "tests/dspark/app/data_parallel", 1, NAMESPACES),
        Check(
            "http-through-router",
            f"{PYTHON} -m pytest -p tests.dspark.app.router.in_front {HTTP_TESTS}",
            1,
            NAMESPACES,
            runs_pytest=True,
        ),
        Tests("moved-streams", "tests/dspark/app/router/test_real_moves.py", 3, NAMESPACES),
    ],
    "The launcher": [
        Tests("slow-launcher", "tests/dspark/app/launcher", 3, NAMESPACES),
        Tests("deepseek-cluster", "tests/dspark/app/launcher/test_deepseek_v4.py", 3, (LLAMA_CPP, UCXX)),
        Tests("router-apply", "tests/dspark/app/launcher/test_service.py", 1, NAMESPACES),
        Tests("canary", "tests/dspark/app/launcher/test_drafter_swaps.py", 3, NAMESPACES, markers=EVERY_TEST),
        Tests(
            "prometheus", "tests/dspark/app/launcher/test_prometheus.py", 2, (*NAMESPACES, needs.programs("prometheus"))
        ),
        Tests("slow-ssh", "tests/dspark/app/launcher/test_ssh.py", 2, (*SEVERAL_HOSTS, SSH)),
        Tests("slow-schedulers", "tests/dspark/app/launcher/test_schedulers.py", 3, (*SEVERAL_HOSTS, SLURM, RAY)),
        Tests("slow-kubernetes", "tests/dspark/app/launcher/test_kubernetes.py", 10, (*SEVERAL_HOSTS, *KUBERNETES)),
    ],
    "The page and real clients": [
        Tests("slow-page", "tests/e2e/page", 3, BROWSER, is_isolated=True),
        Tests(
            "client-open-webui",
            "tests/e2e/clients/test_open_webui.py",
            3,
            OPEN_WEBUI,
            is_isolated=True,
            preparation=" && ".join(
                f"{DSPARK} pull HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M")
            ),
        ),
        Tests(
            "client-opencode",
            "tests/e2e/clients/test_opencode.py",
            5,
            (OPENCODE,),
            is_isolated=True,
            preparation=f"{DSPARK} pull ibm-granite/granite-4.0-350m",
        ),
    ],
    "The vLLM plugin": [
        Tests("slow-plugin", "tests/plugin", 3),
        on_vllm("vllm-serving", "tests/plugin/test_in_vllm.py", 15, FEWER_STARTS_OF_VLLM),
        on_vllm("vllm-proxy", "tests/plugin/test_proxy_in_vllm.py", 3),
        on_vllm("vllm-sparing", "tests/plugin/test_sparing_vllm.py", 5),
        on_vllm("vllm-sampler", "tests/plugin/test_vllm_sampler.py", 4),
        on_vllm("vllm-sampled-drafts", "tests/plugin/test_sampled_drafts_in_vllm.py", 2),
        on_vllm("vllm-report", "tests/dspark/bench/test_vllm_check.py", 4),
    ],
    "The wire protocol and RDMA": [
        Check("conformance", f'{DSPARK} conformance run --self --report "$OUT"', 2, (UCXX,)),
        Check("conformance-mutants", f"{DSPARK} conformance selftest", 2),
        Tests("encrypted-links", "tests/e2e/test_secure_links.py", 2, markers=EVERY_TEST),
        Tests("ucx-proxy", "tests/e2e/test_ucx_proxy_faults.py", 1, (UCXX,)),
        rdma("transport", 3),
        rdma("rounds", 3),
        rdma("faults", 2),
        rdma("serving", 3),
        rdma("proxy", 4),
    ],
    "Installation and other platforms": [
        Tests(
            "installed-packages",
            "tests/platforms/installation/test_installed.py",
            20,
            keywords="not command]",  # `installed-tools` also adds llama.cpp with the printed command
            resource=INSTALLATION,
        ),
        Tests("lowest-versions", "tests/platforms/installation/test_lowest_versions.py", 2, resource=INSTALLATION),
        Tests(
            "installed-tools",
            "tests/platforms/installation/test_tool_installation.py",
            12,
            keywords="not pipx",  # it repeats the steps of `uv tool`
            resource=INSTALLATION,
        ),
        Tests(
            "installed-debian",
            "tests/platforms/installation/test_clean_debian.py",
            6,
            (needs.root, needs.programs("debootstrap")),
            resource=INSTALLATION,
        ),
        Tests(
            "installed-image",
            "tests/platforms/installation/test_cpu_image.py",
            40,
            (needs.root, needs.programs("buildah", "debootstrap")),
            resource=INSTALLATION,
        ),
        # The next two checks build the wheels for ARM and Windows.
        Check("wheels", "make wheels PLATFORMS='manylinux_2_17_x86_64 macosx_11_0_arm64'", 6, resource=INSTALLATION),
        # One test runs the newest wheel for ARM in dist/, which must be of this commit.
        Tests(
            "emulated-processors",
            "tests/dspark/native/test_other_processors.py",
            45,
            ARM_EMULATION,
            keywords="not test_arm[",  # the wheel gets the same test, and CI checks the bits of GCC's build
            preparation="make wheels PLATFORMS=manylinux_2_17_aarch64 && tests/dspark/native/install_arm_python.sh",
            resource=INSTALLATION,
        ),
        Check(
            "windows",
            "make test-windows",
            10,
            (*EMULATED_SYSTEM, needs.network_namespaces),
            runs_pytest=True,
            resource=INSTALLATION,
        ),
    ],
    "Tools and remaining tests": [
        Tests("slow-operating", "tests/e2e/operating", 2, (needs.programs("promtool"),)),
        Tests("slow-training", "tests/dspark/training", 10),
        # The developers' benchmarks are no part of the product, so it is enough that they run.
        Tests("slow-benchmark-scripts", "tests/benchmarks", 8, NAMESPACES, keywords="test_smoke.py"),
        Tests("slow-bench", "tests/dspark/bench", 4),
        Tests("slow-lab", "tests/lab", 8, keywords=NO_TESTS_OF_THE_TOOLS, is_isolated=True),
        # This one takes every marked test that no other line names.
        Tests("slow-other", "tests", 15, keywords=EVERY_FIFTH_SEED),
    ],
}

CHECKS = make_checks(LINES_BY_SUBJECT)
