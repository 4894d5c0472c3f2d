"""This is the manual of the release runner, which its `--help` prints.

`make release-check` runs the slow tests, the whole proof, the simulator, the conformance cases with their mutants, the
fuzzers and chaos. It checks the router with moved streams, the launcher, child servers, pipeline stages, quantised
checkpoints, embeddings, reranking, decisions, batches, a canary, encrypted links, real clients, the installations, the
wheels, the emulated processors, RDMA, Windows, the vLLM plugin, and every earlier release beside today's code. The
router's soak runs for two hours in the background, and two other soaks for 30 minutes each. The check includes the
expensive tests.

The durations of all checks should add up to at most 14 hours. So some checks run only a few seeds of random traffic,
and leave out tests that repeat another check or that test the tools. `--list` shows those choices after `-k`.

Run it in a clone that you do not edit meanwhile. Each result is saved at once, with its commit and the digest of the
product. Ctrl-C loses only the running checks, and the next run goes on from there. The log and the reports of each
check are in `runs/release-check/CHECK/TIME/`.

It runs no check if its interpreter imports another checkout, or if `make setup` has something to rebuild.

WHICH CHECKS RUN

Without arguments, it runs every check that has no result for this product, that could not run before, or that has
failed on another commit. With names or patterns, it considers only these checks, in their order. After `--again`, the
table still mentions an earlier failure on the same product. After a fix, use `--keep-older`, and then name the checks
that the fix can affect. Many checks mostly wait or use one core, so `--jobs` helps even on two cores.

Checks that name the same *resource* never overlap. Those that build or install share one, because they write to `dist/`
and `~/.cache/dspark`, or call apt. Those that need 10 GB of memory share another, and those that run vLLM a third. With
several jobs, checks with a resource start first. A runner does not know of another runner's resources, so use `--jobs`
rather than a second terminal.

RESULTS

- passed: The check has succeeded on this product, and has skipped no test.
- failed: It has failed, or it has taken longer than four times its usual duration plus 15 minutes. `--jobs N`
  multiplies that limit by N.
- partly run: Some of its tests were skipped or marked as expected failures, and the others have passed. The table gives
  the reasons for skips.
- not run: It was never started, it lacks something, or all its tests were skipped.
- passed on other code, and the like: The result is of another product, or of one with uncommitted changes. It does not
  count for this commit.

`--write-status` writes the rows into tests/reports/release-checks.json, and their verdict beside it. There, a
check that has not run in this clone keeps its row, with the commit on which it ran. A published failure stays too,
until the check passes or partly runs on a descendant of its commit, or in a clean checkout of that commit or of the
current one. On the same product, the note then still names the failure.

WHEN A RESULT COUNTS

A result counts for every commit that has the same product. The table's column "Product" is a digest of the names, modes
and contents of all files in git, except `tests/`, `.ci/`, `.github/`, `docs/` and the few documents that
`tests/tooling/release/product.py` lists, such as the README and the changelog. So `Makefile`, `pyproject.toml`,
`deploy/`, `proto/SPEC.md` and any new folder are part of the product. Since each published row has its digest, any
clone can judge it, even a shallow or rebased one.

What follows from a change depends on what has changed:

- only tests or documents: A check that has passed stays passed. One that has failed runs again, because its test may
  have been at fault. If it then passes, its note says how often it failed, and at which commits.
- only tests or documents, without a commit: The same. A new result counts, and its commit is marked "with changes". The
  files `changes-*.txt` beside its log show them.
- the product: Every check is due again.
- the product, without a commit: No result counts, neither an earlier nor a new one.

The runner chooses its checks and its exit code by this clone's results alone, and not by the published rows. It does
not notice that a check has become stricter. After you change a check's command or tests, or the README's commands that
`installed-debian` runs, repeat it with `--again`.

WHAT THE CHECKS NEED

Some checks need what `make optional` does not install, and `--list` shows what this machine lacks:

- `peer-families`, `peer-drafters`, `peer-mtp`, `peer-images`, some of `slow-startup`: llama.cpp's sources in
  `DSPARK_TEST_LLAMA_CPP`, whose converter makes the GGUFs and needs `sentencepiece`, and its `llama-server` in
  `DSPARK_TEST_LLAMA_SERVER`, with `ggml-rpc-server` beside it
- `peer-deepseek`: NVIDIA's implementation: `pip install --no-deps nemo-automodel==0.7.0`
- `published-templates`, `published-orders`: a folder of chat templates in `DSPARK_TEST_TEMPLATES`, such as llama.cpp's
  `models/templates`
- `published-weights`, `published-models`: 10 GB of downloads, and up to 15 GB of memory
- `vllm-*`: the CPU rig of tests/TOOLS.md in `DSPARK_VLLM_RIG`
- some of `slow-models`: a GPU that llama.cpp can use, and granite-3.1-1b-a400m-instruct in Q8_0 in
  `DSPARK_TEST_GRANITE_GGUF`
- `client-open-webui`: the program of the PyPI package `open-webui` in `DSPARK_TEST_OPEN_WEBUI`, from an environment of
  its own that needs no torch; all-MiniLM-L6-v2 as a GGUF in `DSPARK_TEST_EMBEDDING_GGUF`; Chromium, and the extra
  `browser`
- `client-opencode`: the program of the npm package `opencode-ai` in `DSPARK_TEST_OPENCODE`
- `slow-page`: Chromium, and the extra `browser`
- `embeddings-accuracy`: root, and all-MiniLM-L6-v2 as a GGUF in F16 in `DSPARK_TEST_EMBEDDING_GGUF`
- `slow-operating`: Prometheus's `promtool`
- `prometheus`: root, and the program `prometheus`
- `slow-ssh`: root, and OpenSSH's client and server
- `slow-schedulers`: root, Slurm with MUNGE, and the extra `ray`
- `slow-kubernetes`: root, conda-forge's `kubernetes-server`, `kubernetes-client` and `etcd`, and the
  LeaderWorkerSet's CustomResourceDefinition in `LWS_CRD`
- `quantised-checkpoints`: the packages `compressed-tensors` and `nvidia-modelopt`
- `canary`, `chaos-cluster`, `chaos-full-cluster`, `child-servers`, `compatibility-stored`, `embeddings`,
  `http-through-router`, `moved-streams`, `router*`, `slow-launcher`: root
- `stages-paired`, some of `slow-e2e`: root
- `slow-native`: `gcc` and `clang`
- `emulated-processors`: Debian's `clang`, `gcc-aarch64-linux-gnu`, `libc6-dev-arm64-cross` and `qemu-user`. One test
  needs a processor with AVX-512.
- `installed-debian`: root and `debootstrap`; `installed-image` also needs `buildah`
- `windows`, `rdma-*`: Debian 12 on x86-64, and `micromamba`

Wine, Chromium, vLLM and the chaos runs get a network namespace that has only loopback, and QEMU gets no
network card.

ADD A CHECK

`tests/tooling/release/checks.py` has one line for each check, under the subject in whose table it appears. A new test
that is marked `slow` or `install` joins the check of its nearest folder, or else `slow-other`, so none can be
forgotten. Give a file a line of its own if it takes more than a few minutes, or needs something special. Give it a
`resource` if it writes to a folder that another check uses.
"""
