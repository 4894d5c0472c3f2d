# Two commands do all the set-up on a fresh machine: `make serve` and `make test`.
#   make serve [PORT=8000] [SPARK_TP=2] [DTYPE=auto|fp32|bf16] [SPEC=5 | SPEC='{"method":"dspark",...}'] [TARGET=ORG/NAME]
#   It installs llama.cpp for a GGUF that needs it, or that it can run on this machine's GPU, unless DSPARK_LLAMA_CPP=0.
#   It installs torch when the target, a named drafter or DTYPE needs it. `make torch` does that for GPUs and training.
# Without it, deploy/setup.sh chooses.
PYTHON ?=
VENV ?= .venv
PORT ?= 8000
DTYPE ?= auto
TARGET ?=
SPARK_TP ?= 1
SLOWEST ?= 5
UCX_EXTRA ?= ucx
GUEST ?= $(HOME)/.cache/dspark/rdma
WINE_FOLDER ?= $(HOME)/.cache/dspark/windows
PLATFORMS ?= manylinux_2_17_x86_64 manylinux_2_17_aarch64 macosx_11_0_arm64 win_amd64
WHEEL_TOOLS ?= $(HOME)/.cache/dspark/wheel-tools
SPEC ?= {}
# A bare number is the depth.
SPECULATIVE = $(if $(findstring {,$(SPEC)),$(SPEC),{"num_speculative_tokens":$(SPEC)})
# One word for the shell. dspark itself expands a leading ~.
QUOTED_TARGET = '$(subst ','\'',$(TARGET))'
BIN = $(VENV)/bin
PIP = $(BIN)/python -m pip --disable-pip-version-check install --quiet
# Prints the requirements of one extra, so that pip can install them without building dspark again.
PRINT_EXTRA = $(BIN)/python -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["optional-dependencies"]["$(1)"], sep="\n")' < pyproject.toml
C_SOURCES = $(wildcard dspark/native/*.[ch] dspark/native/step/*.[ch] dspark/native/step/*/*.[ch])
READY = $(VENV)/.ready
DEFERRED = $(VENV)/deferred-tests.txt
# Serving needs no test tools, but an environment that has them will do.
SERVABLE = $(or $(wildcard $(READY)),$(VENV)/.servable)

.PHONY: setup torch optional serve chat test test-deferred test-system test-page test-all test-expensive test-slow test-long test-isolated test-processors test-rdma test-windows soak-joined soak-stages soak-replicas fuzz check lint types layout format reference docs coverage ci bench gpu-check installed wheels prove release-check clean

setup: $(READY)

$(READY) $(VENV)/.servable: pyproject.toml $(wildcard tests/lab/pyproject.toml) setup.py deploy/setup.sh $(C_SOURCES)
	@PYTHON="$(PYTHON)" deploy/setup.sh "$(VENV)" $(if $(filter $(READY),$@),dev,serve)
	@touch $@

# Packages whose tests are skipped without them: ucxx (70 MB), and the DFlash authors' model, which ours is compared with.
# Both leave the installed torch alone: ucxx needs none, and dflash comes without its dependencies, which would replace it.
# And llama.cpp, whose wheel is compiled once, in about five CPU-minutes, and kept outside the checkout.
optional: setup
	$(call PRINT_EXTRA,$(UCX_EXTRA)) > $(VENV)/optional.txt
	$(BIN)/python .ci/llama_wheel.py >> $(VENV)/optional.txt
	$(PIP) -r $(VENV)/optional.txt
	$(PIP) --no-deps 'dflash==0.1.0'

torch: $(SERVABLE)
	deploy/setup.sh "$(VENV)" torch
	$(PIP) --no-warn-conflicts matplotlib

serve: $(SERVABLE)
	@$(if $(TARGET),$(BIN)/python -P -m dspark.app.llama_setup $(QUOTED_TARGET))
	@DSPARK_ADDS_TORCH_TO="$(VENV)" exec $(BIN)/dspark serve --port $(PORT) --dtype $(DTYPE) --tp $(SPARK_TP) $(if $(TARGET),--target $(QUOTED_TARGET)) --speculative-config '$(SPECULATIVE)'

chat: $(SERVABLE)
	$(BIN)/dspark chat --url http://127.0.0.1:$(PORT)

# Python keeps what it compiles here even where it is told not to: every pytest would otherwise spend 20 seconds on
# rewriting the tests' asserts.
CACHING = PYTHONDONTWRITEBYTECODE=
# JOBS processes share the test files; a file's tests stay together, because its servers are made once.
PYTEST = $(CACHING) $(BIN)/python -m pytest -n $(JOBS) --dist loadfile --no-loadscope-reorder --durations $(SLOWEST) -rfEs
# Runs the command that follows it with no network but loopback. Root needs no user namespace, and can so nest others.
ISOLATED = unshare --net $(if $(filter 0,$(shell id -u)),,--map-root-user) sh -c 'ip link set lo up && HF_HUB_OFFLINE=1 exec "$$@"' sh
USUAL_TESTS = not slow and not install

QUICK_TESTS = not system and $(USUAL_TESTS) and not expensive

# The tiers are described in tests/README.md.
test test-deferred: JOBS ?= 2
test: setup
	$(PYTEST) -m "$(QUICK_TESTS)"

# The quick tests that `make ci` has skipped before it installed the optional packages.
test-deferred: setup
	[ ! -s $(DEFERRED) ] || $(PYTEST) -m "$(QUICK_TESTS)" @$(DEFERRED)

# System tests often wait for timers, so it takes a third process to keep two cores busy.
test-system test-expensive test-all: JOBS ?= 3

# The tests that start processes, train, prove or run the commands of the docs.
test-system: setup
	$(PYTEST) -m "system and $(USUAL_TESTS) and not expensive"

$(VENV)/.browser: pyproject.toml | $(READY)
	$(call PRINT_EXTRA,browser) > $(VENV)/browser.txt
	$(PIP) -r $(VENV)/browser.txt
	@touch $@

# The chat page in Chromium, which gets no network but loopback. Needs Linux, and `chromium-headless-shell` or `chromium`.
test-page: JOBS ?= 3
test-page: $(VENV)/.browser
	$(ISOLATED) env $(PYTEST) -m slow tests/e2e/page

# The repeats, which CI leaves out.
test-expensive: setup
	$(PYTEST) -m "$(USUAL_TESTS) and expensive"

# All three in one session, so that nothing is imported twice.
test-all: setup
	$(PYTEST) -m "$(USUAL_TESTS)"

check: lint types layout

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check --quiet .
	$(BIN)/clang-format --dry-run -Werror $(C_SOURCES) $(wildcard tests/dspark/native/*.[ch])

types: setup
	$(BIN)/mypy -p dspark_proto -p dspark -p dspark_workers -p dspark_spark -p dspark_vllm -p tests.tooling.release \
		-p tests.lab -p tests.benchmarks

LAYOUT_TESTS = $(addprefix tests/tooling/test_,tidy.py import_circles.py no_weights.py setup.py systems.py) tests/e2e/manual/test_pages.py

# The tests of the tree itself: its layers, its house rules, its list of packages, and the paths that the manual names.
layout: setup
	$(CACHING) $(BIN)/python -m pytest $(LAYOUT_TESTS)

format: setup
	$(BIN)/ruff check --fix-only --quiet .
	$(BIN)/ruff format --quiet .
	$(BIN)/clang-format -i $(C_SOURCES) $(wildcard tests/dspark/native/*.[ch])

# After a change to a command or an option.
reference: setup
	$(BIN)/python -m tests.lab.command_reference docs

$(VENV)/.docs: pyproject.toml | $(READY)
	$(call PRINT_EXTRA,docs) > $(VENV)/docs.txt
	$(PIP) -r $(VENV)/docs.txt
	@touch $@

# The manual as a searchable site. A broken link or anchor fails the build. Every page is read again each time, because
# an incremental build would not notice that a link in an unchanged page has lost its target.
docs: $(VENV)/.docs
	$(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs --doctree-dir build/doctrees . build/docs
	@echo "docs: open build/docs/index.html"

CORE_TESTS = $(addprefix tests/proto/test_wire_,auth.py dense.py frame.py hello.py placement.py rounds.py slots.py) \
	$(addprefix tests/proto/test_wire_,staging.py v1.py without_taps.py final_norm.py imports.py) tests/proto/test_philox.py \
	$(addprefix tests/proto/test_wire_,steps.py rare_frames.py reply_storage.py streamed_replies.py) \
	tests/proto/test_drafter_parts.py tests/proto/test_verifier_parts.py tests/proto/test_join.py tests/proto/test_join_task.py

# Every line and branch of the protocol's core.
coverage: setup
	$(CACHING) $(BIN)/coverage run -m pytest $(CORE_TESTS)
	$(BIN)/coverage report

# What continuous integration runs. The short checks come first, so that their failure shows within minutes.
# mypy and Sphinx use one core each, so they run beside tests.
# `make test` runs as in a fresh clone, before any package that it does not install itself.
# A test that misses one of the packages in TESTS_REQUIRE fails instead of being skipped. .ci/run adds `all` to it.
ci: export TESTS_REQUIRE += dflash llama_cpp $(if $(filter Linux,$(shell uname -s)),ucxx)
ci: lint coverage
	TESTS_DEFER_TO=$(DEFERRED) $(MAKE) -j 2 types test SLOWEST=20
	$(MAKE) optional $(VENV)/.docs
	$(MAKE) -j 2 docs test-deferred
	$(MAKE) test-system SLOWEST=60

bench: setup
	$(BIN)/dspark bench spec

# The tests, checks and timings of the engine `cuda` on an NVIDIA GPU.
#   make gpu-check [RESULTS=runs/gpu-check] [OPTIONS="--job tests --job profile"]
gpu-check: RESULTS ?= runs/gpu-check
gpu-check: setup
	$(BIN)/dspark bench jobs "$(RESULTS)" --device cuda $(OPTIONS)

# What a user gets from a wheel, a source archive or a repository, in environments of their own.
installed: setup
	$(BIN)/python -m pytest -m install

# Wheels of dspark-cpu in dist/, for any Python. The same commit gives the same bytes, since the tools are exact releases.
wheels:
	@[ -x $(WHEEL_TOOLS)/bin/pip ] || $(or $(PYTHON),python3) -m venv $(WHEEL_TOOLS)
	$(WHEEL_TOOLS)/bin/pip --disable-pip-version-check install --quiet setuptools==84.2.1 $$(grep -o 'ziglang==[0-9.]*' setup.py)
	for tag in $(PLATFORMS); do \
		DSPARK_WHEEL_FOR=$$tag SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) $(WHEEL_TOOLS)/bin/pip \
			--disable-pip-version-check wheel --quiet --no-deps --no-build-isolation --wheel-dir dist ./cpu || exit; \
	done

# The long tests: greedy identity over 50 prompts, the chi-squares, kernels under emulation, Slurm and Ray.
test-slow: setup
	$(BIN)/python -m pytest -m slow

# The tests of one part that CI leaves out. Most seeds of random traffic are left to `make test-slow`.
#   make test-long TESTS=tests/dspark/parallel
FEW_SEEDS = (not (many_runs_match or they_do_with_every) or [0-) and (not (any_traffic or a_scope_cannot_tell or no_step_changes) or 0] or 5])
LONG_TESTS = $(CACHING) $(BIN)/python -m pytest -ra -m "slow or expensive or install" -k "$(FEW_SEEDS)" $(or $(TESTS),$(error name files or folders in TESTS))
test-long: setup
	$(LONG_TESTS)

# The same, for tests that start another project's program. Download their models first.
test-isolated: setup
	$(ISOLATED) env $(LONG_TESTS)

# All known bits on emulated processors. One test runs the wheel for ARM, which must be of this commit.
test-processors: setup
	$(MAKE) wheels PLATFORMS=manylinux_2_17_aarch64
	tests/dspark/native/install_arm_python.sh
	$(MAKE) test-long TESTS=tests/dspark/native/test_other_processors.py

# The soaks look for leaks, and need root. Under this load, half an hour has enough requests for a leak to show.
SHORT_SOAK = --pause 0.3 --fault-every 60 --minutes 30
soak-joined: optional
	$(ISOLATED) $(BIN)/dspark chaos --scenario joined-endurance --concurrency 3 --deadline 600 $(SHORT_SOAK) --report runs/$@

soak-stages: setup
	$(BIN)/python -m tests.dspark.soak stages $(SHORT_SOAK) --report runs/$@

# It leaves the processor mostly idle, so other checks can run beside it.
soak-replicas: setup
	$(BIN)/python -m tests.dspark.soak replicas --pause 3 --fault-every 120 --minutes 120 --report runs/$@

# Damaged frames, model files and images.
fuzz: optional
	$(BIN)/dspark fuzz --frames 250000 --out runs/fuzz/wire
	$(BIN)/python -m tests.lab.damaged_files.campaign --seed 1 --cases 10000 --out runs/fuzz/model-files
	$(BIN)/python -m tests.lab.input_fuzzing.image_input --seed 1 --cases 10000 --out runs/fuzz/images
	$(BIN)/python -m tests.lab.input_fuzzing.rank_frames --seed 1 --cases 5000 --out runs/fuzz/ranks
	$(BIN)/python -m tests.lab.input_fuzzing.rank_frames --seed 2 --cases 1000 --sanitize --out runs/fuzz/ranks-sanitized

# The UCX transport on real verbs, in an emulated machine with Soft-RoCE. Needs Debian 12 on x86-64, and `make optional`.
#   make test-rdma [PARTS="rounds serving faults conformance transport proxy"]
test-rdma: setup
	tests/platforms/rdma/install.sh "$(GUEST)"
	$(BIN)/python -m tests.platforms.rdma "$(GUEST)" $(PARTS)

# The Windows wheel under Wine, by itself and beside Linux. Wine gets no network but loopback. Needs Debian on x86-64.
test-windows: setup
	$(MAKE) wheels PLATFORMS=win_amd64
	tests/platforms/windows/install.sh "$(WINE_FOLDER)" $(WHEEL_TOOLS)/bin/python
	WINE_FOLDER="$(WINE_FOLDER)" WINDOWS_WHEEL="$$(ls -t dist/*-win_amd64.whl | head -n 1)" unshare --net --map-root-user \
		sh -c 'ip link set lo up && $(BIN)/python -m pytest -ra --tb=short tests/platforms/windows/part_*.py'

prove: setup
	$(BIN)/dspark prove

# The release gate, in at most two hours on two cores. It goes on where an earlier run on this commit has stopped.
#   make release-check [CHECKS="--again simulator"]
release-check: setup
	exec $(BIN)/python -m tests.tooling.release $(CHECKS)

# VENV may come from the shell's environment, and name a folder that has nothing to do with dspark.
clean:
	@[ "$(VENV)" = .venv ] || [ ! -e "$(VENV)" ] || [ -f "$(VENV)/.made-by-dspark" ] || { \
		echo "VENV=$(VENV) may hold files of yours, so it stays: delete it yourself, or give VENV=.venv" >&2; exit 1; }
	rm -rf "$(VENV)"
