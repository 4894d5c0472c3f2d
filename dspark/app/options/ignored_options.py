"""The options of vLLM, SGLang and `llama-server` that dspark ignores with a warning.

An option is harmless if it tunes the other server's internals, or asks for what dspark does anyway. An option that
chooses the weights, changes the distribution of answers or protects the server is never ignored: `aliases` explains why
it is refused. Some options are harmless only with certain values, such as `--pipeline-parallel-size 1`.

The Python API imports this module in the caller's process, so it imports nothing slow.
"""

from dataclasses import dataclass

GPU_MEMORY_UTILIZATION = "--gpu-memory-utilization"
"""The flag that a server obeys on the engine `cuda`. A worker ignores it, and so does an LLM on a CPU."""
NO_FIXED_SHARE = "only a server with --device cuda reserves a share of the memory: --kv-cache-tokens sizes the KV cache"
"""The reason why they do."""
_BOOLEANS = {**dict.fromkeys(("true", "yes", "on", "1"), True), **dict.fromkeys(("false", "no", "off", "0"), False)}


@dataclass(frozen=True, slots=True)
class IgnoredOptions:
    """Options that are ignored for the same reason. The fields after `reason` are lists, separated by spaces."""

    reason: str
    switches: str = ""
    """The flags that take no value. Each also stands for its form with `--no-`."""
    with_value: str = ""
    """The flags that take a value."""
    only_values: str = ""
    """The harmless values, if not all are. A switch has the value `true` or `false`."""


GROUPS = (
    # Memory
    IgnoredOptions(
        "--kv-cache-tokens sizes the KV cache that all requests share, and by default it is as large as memory allows",
        switches="-kvu --kv-unified -no-kvu --swa-full --disable-hybrid-kv-cache-manager",
        with_value="--device-memory-utilization --mem-fraction-static --kv-cache-memory-bytes "
        "--num-gpu-blocks-override --block-size -dt --defrag-thold",
    ),
    IgnoredOptions(
        "dspark leaves 1 GiB of VRAM free: --n-gpu-layers, --n-cpu-moe and --max-context override its plan",
        with_value="-fitt --fit-target -fitc --fit-ctx",
    ),
    IgnoredOptions(
        "dspark manages its prefix cache itself, and --prefix-cache-gib sets the RAM for it",
        switches="--cache-idle-slots",
        with_value="-cram --cache-ram --kv-offloading-size --swap-space --cache-reuse -sps --slot-prompt-similarity "
        "-ctxcp --ctx-checkpoints --swa-checkpoints -cms --checkpoint-min-step --prefix-caching-hash-algo",
    ),
    # Loading
    IgnoredOptions("dspark never runs code from a model's repository", switches="--trust-remote-code"),
    IgnoredOptions(
        "dspark chooses itself how weights are loaded; give --mmap-experts if a MoE GGUF exceeds the RAM",
        switches="--mlock --mmap --direct-io --warmup --repack -nr --use-tqdm-on-load",
        with_value="-lm --load-mode --safetensors-load-strategy --max-parallel-loading-workers",
    ),
    IgnoredOptions("dspark loads a model when a request names it", switches="--models-autoload", only_values="true"),
    IgnoredOptions(
        "dspark recognises the format of a model's files",
        with_value="--load-format --config-format --tokenizer-mode --model-impl --quantization",
        only_values="auto safetensors gguf hf slow vllm transformers",
    ),
    IgnoredOptions(
        "dspark does not compute in fp16, and its default type reads fp16 weights too",
        with_value="--dtype",
        only_values="half float16 fp16 f16",
    ),
    # Computing
    IgnoredOptions(
        "dspark does not compile the target, and the engine cuda captures its own CUDA graphs",
        switches="--enforce-eager --disable-cuda-graph",
        with_value="--compilation-config -cc -O --optimization-level --max-cudagraph-capture-size "
        "--max-seq-len-to-capture --performance-mode",
    ),
    IgnoredOptions(
        "dspark chooses its kernels itself",
        switches="--disable-custom-all-reduce --disable-cascade-attn --enable-flashinfer-autotune --op-offload "
        "-bs --backend-sampling",
        with_value="--attention-backend --attention-config --moe-backend --linear-backend",
    ),
    IgnoredOptions(
        "continuous batching and chunked prefill are always on; --slots and --max-num-batched-tokens limit a batch",
        switches="--enable-chunked-prefill -cb --cont-batching -nocb --async-scheduling",
        with_value="--long-prefill-token-threshold --num-scheduler-steps --stream-interval",
    ),
    IgnoredOptions(
        "dspark manages its threads itself, and --threads sets their number",
        with_value="-tb --threads-batch --threads-http -td --threads-draft --prio --prio-batch --poll --numa "
        "--api-server-count",
    ),
    IgnoredOptions(
        "dspark starts its ranks itself, and `dspark launch` runs them on Ray or Slurm",
        with_value="--distributed-executor-backend",
        only_values="mp uni ray",
    ),
    IgnoredOptions(
        "the depth adapts by itself; --stop-below says when a draft model ends its chain",
        with_value="--draft-min --draft-n-min --draft-p-min --spec-draft-n-min --spec-draft-p-min",
    ),
    # Requests
    IgnoredOptions("a seed belongs to a request: send it as the field `seed`", with_value="--seed -s --random-seed"),
    IgnoredOptions(
        "tool calls are always on, and their format is read from the chat template",
        switches="--enable-auto-tool-choice",
        with_value="--tool-call-parser",
    ),
    IgnoredOptions(
        "the model's own chat template is used unless --chat-template-file names another",
        switches="--jinja",
        with_value="--chat-template-content-format",
    ),
    IgnoredOptions(
        "the format of reasoning is read from the chat template",
        switches="--enable-reasoning",
        with_value="--reasoning-format",
        only_values="true auto deepseek",
    ),
    IgnoredOptions("structured output always uses llguidance", with_value="--guided-decoding-backend"),
    IgnoredOptions("the limit on a request's logprobs is fixed", with_value="--max-logprobs"),
    IgnoredOptions(
        "--image-max-tokens limits the size of an image, and --no-mmproj turns images off",
        switches="--skip-mm-profiling",
        with_value="--limit-mm-per-prompt --mm-processor-cache-gb --mm-processor-cache-type --mm-encoder-tp-mode",
    ),
    # Monitoring
    IgnoredOptions("/metrics is always served", switches="--metrics --enable-metrics"),
    IgnoredOptions("`usage` always has the cached tokens", switches="--enable-prompt-tokens-details"),
    IgnoredOptions(
        "--log-level says how much is logged, and --access-log adds a line for every request",
        switches="--disable-log-requests --enable-log-requests --disable-log-stats --disable-uvicorn-access-log "
        "-v --verbose --log-verbose --log-disable --log-prefix --log-timestamps --perf",
        with_value="--uvicorn-log-level --max-log-len -lv --verbosity --log-verbosity --log-colors",
    ),
    # Defaults that scripts spell out
    IgnoredOptions(
        "that is off in dspark anyway",
        switches="--context-shift --enable-lora --skip-tokenizer-init --enable-sleep-mode --disable-sliding-window "
        "-ep --enable-expert-parallel",
        only_values="false",
    ),
    IgnoredOptions("that is the default", switches="--cache-prompt --no-slots", only_values="true"),
    IgnoredOptions("that is the default", with_value="-pp --pipeline-parallel-size", only_values="1"),
    IgnoredOptions("that is the default", with_value="--cpu-offload-gb -mg --main-gpu", only_values="0 0.0"),
    IgnoredOptions("that is the default", with_value="--max-tokens --threads --slots", only_values="-1"),
    IgnoredOptions("that is the default", with_value="-sm --split-mode", only_values="layer"),
    IgnoredOptions("that is the default", with_value="--revision --tokenizer-revision", only_values="main"),
    IgnoredOptions("that is the default", with_value="-rea --reasoning", only_values="auto"),
    IgnoredOptions(
        "a model's files say whether it generates text or embeddings",
        with_value="--task --runner --convert",
        only_values="auto generate",
    ),
    IgnoredOptions("a model's files say whether it is a reranker", with_value="--pooling", only_values="rank"),
)
_GROUP_BY_SWITCH = {flag: group for group in GROUPS for flag in group.switches.split()}
_GROUP_BY_VALUE_FLAG = {flag: group for group in GROUPS for flag in group.with_value.split()}
FLAGS = _GROUP_BY_SWITCH | _GROUP_BY_VALUE_FLAG


def takes_value(flag: str) -> bool:
    """Return whether `flag` is listed here, and is followed by a value on a command line."""
    return _without_field(flag) in _GROUP_BY_VALUE_FLAG or flag == GPU_MEMORY_UTILIZATION


def reason_to_ignore(flag: str, value: str) -> str | None:
    """Return why `flag` can be ignored with this value, or None if it cannot. A bare switch has the value `true`."""
    flag = _without_field(flag)
    value = value.lower()
    group = _GROUP_BY_VALUE_FLAG.get(flag)
    if group is None and value in _BOOLEANS:
        is_on = _BOOLEANS[value]
        if flag not in _GROUP_BY_SWITCH:
            flag = flag.replace("--no-", "--", 1)
            is_on = not is_on
        group = _GROUP_BY_SWITCH.get(flag)
        value = "true" if is_on else "false"
    if group is None or (group.only_values and value not in group.only_values.split()):
        return None
    return group.reason


def _without_field(flag: str) -> str:
    """Return the option's name. vLLM sets one field of a JSON option as in `--compilation-config.mode`."""
    return flag.partition(".")[0]
