"""Accepts the option names that people know from vLLM, SGLang and llama.cpp, on the command line and in files.

An option that means the same as one of dspark's is an alias of it. Options that can safely be ignored are in
`ignored_options`. Any other option is refused with a hint that says what dspark has instead.
"""

import difflib
from collections.abc import Collection

from dspark.app.options import ignored_options
from dspark.models.files.lora_advice import MERGE_FIRST

ALIASES_BY_FLAG = {
    "--target": ("--model", "-m", "--model-path", "--hf-repo", "-hf"),
    "--max-context": ("--max-model-len", "--context-length", "--ctx-size", "-c"),
    "--slots": ("--max-num-seqs", "--max-running-requests", "--parallel", "-np"),
    "--max-num-batched-tokens": ("--batch-size", "-b", "--chunked-prefill-size"),
    "--ubatch-size": ("-ub",),
    "--tensor-parallel-size": ("-tp", "--tp-size"),
    "--pipeline-parallel-size": ("-pp", "--pp-size"),
    "--data-parallel-size": ("-dp", "--dp-size"),
    "--drafter": (
        "--model-draft",
        "-md",
        "--speculative-model",
        "--speculative-draft-model-path",
        "-hfd",
        "--spec-model",
        "--spec-draft-model",
    ),
    "--num-speculative-tokens": ("--spec-draft-n-max", "--draft-max", "--draft", "--spec-tokens"),
    "--speculative-config": ("-sc",),
    "--copy": ("--prompt-lookup",),
    "--no-copy": ("--no-prompt-lookup",),
    "--draft-reach": ("--draft-context-window",),
    "--served-model-name": ("--alias", "-a"),
    "--chat-template-file": ("--chat-template",),
    "--default-chat-template-kwargs": ("--chat-template-kwargs",),
    "--quantization": ("-q",),
    "--mmproj": ("-mm",),
    "--no-mmproj": ("--language-model-only",),
    "--no-ui": ("--no-webui",),
    "--threads": ("-t",),
    "--n-gpu-layers": ("-ngl", "--gpu-layers"),
    "--tensor-split": ("-ts",),
    "--fit": ("-fit",),
    "--n-cpu-moe": ("-ncmoe",),
    "--cpu-moe": ("-cmoe",),
    "--cache-type-k": ("-ctk",),
    "--cache-type-v": ("-ctv",),
    "--flash-attn": ("-fa",),
    "--n-gpu-layers-draft": ("-ngld", "--gpu-layers-draft", "--spec-draft-ngl"),
    "--n-cpu-moe-draft": ("-ncmoed", "--spec-draft-n-cpu-moe", "--spec-draft-ncmoe"),
    "--cpu-moe-draft": ("-cmoed", "--spec-draft-cpu-moe"),
    "--cache-type-k-draft": ("-ctkd", "--spec-draft-type-k"),
    "--cache-type-v-draft": ("-ctvd", "--spec-draft-type-v"),
    "--temperature": ("--temp",),
    "--max-tokens": ("--n-predict", "--predict", "-n"),
    "--url": ("--base-url",),
}
"""The aliases of each option. They work in every command that has the option, unless it uses the name itself."""

# Each key lists the flags that share a hint, separated by spaces.
_SHARED_HINTS = {
    "--cpu-offload-gb -ot --override-tensor": (
        "--n-gpu-layers and --n-cpu-moe keep parts of a GGUF in the host's memory"
    ),
    "-mg --main-gpu": "--device cuda:1 chooses a GPU, and so does --tensor-split 0,1 for llama.cpp",
    "-sm --split-mode -ep --enable-expert-parallel": (
        "--tensor-parallel-size splits every layer, across machines with --nnodes; --pipeline-parallel-size "
        "distributes whole layers among CPUs, and --tensor-split those of a GGUF among GPUs"
    ),
    "--distributed-executor-backend": "dspark starts its ranks itself, and `dspark launch` runs them on Ray or Slurm",
    "--tokenizer --tokenizer-mode --load-format --config-format": (
        "tokenizer, configuration and weights are those of --target: safetensors in a directory, or a GGUF"
    ),
    "--revision": "run `dspark hf download ORG/NAME --revision REVISION --local-dir DIR`, and give --target DIR",
    "--download-dir": "downloads go where the variable HF_HUB_CACHE or HF_HOME says",
    "--hf-token -hft": "run `dspark hf auth login`, or set the variable HF_TOKEN",
    "-hff --hf-file": "name a repository's GGUF by its tag or its name, as in --target ORG/NAME:Q8_0",
    "--repeat-last-n --dry-multiplier --dry-base --dry-allowed-length --dry-penalty-last-n --xtc-probability "
    "--xtc-threshold --top-n-sigma": "it has no default on the server: send it as a field of each request",
    "--speculative-algorithm --speculative-method --spec-type": (
        "--spec-method names a method, such as ngram; without one, it follows from --drafter"
    ),
    "--enable-lora --lora-modules --lora --lora-scaled --lora-paths": MERGE_FIRST,
    "--mm-processor-kwargs": ("--image-max-tokens limits the size of an image, and --no-mmproj turns images off"),
    "--mmproj-url -mmu": "download the file and give --mmproj FILE; a hub repository's own mmproj is found by itself",
    "--ssl-keyfile --ssl-certfile --ssl-key-file --ssl-cert-file": (
        "the endpoint speaks plain HTTP: put a proxy with TLS in front of it"
    ),
    "--cors-origins --cors-methods --cors-headers --cors-credentials --allowed-methods --allowed-headers "
    "--allow-credentials": "--allowed-origins names the pages that may call; they may send any header, but no cookies",
    "--embedding --embeddings --is-embedding --rerank --reranking --task --runner --convert": (
        "leave it out, since dspark recognises a model by its files: it serves an embedding model on /v1/embeddings, "
        "and a reranker's checkpoint on /v1/rerank and /v1/score"
    ),
    "--hf-overrides": "change config.json in a copy of the model; a reranker such as Qwen3-Reranker needs no change",
    "--pooler-config --override-pooler-config": "leave it out, or give --pooling if the model names no pooling",
    "--models-preset": "give --config a YAML file, which has each model's options in a section under `models`",
    "--no-models-autoload": (
        "a request always loads the model that it names; a --config file with `models` offers only those that it lists"
    ),
    "--models-memory-margin": "dspark unloads idle models when the next one lacks memory, and --models-max limits them",
    "-rea --reasoning": "--reasoning-budget 0 turns reasoning off, and --default-chat-template-kwargs can turn it on",
}
HINT_BY_FLAG = {flag: sentence for flags, sentence in _SHARED_HINTS.items() for flag in flags.split()}
"""The hint for each option that dspark lacks. Only `serve`, `spark` and `worker` give these hints."""

_CANONICAL_NAME = {alias: flag for flag, aliases in ALIASES_BY_FLAG.items() for alias in aliases}
_MIN_SIMILARITY = 0.75
"""The similarity that a suggestion needs. With difflib's default of 0.6, --nnodes would pass for --model."""


def canonical_flag(flag: str, offered: Collection[str]) -> str | None:
    """Return the offered flag that `flag` is or stands for, or None. As in vLLM, `_` may replace `-`.

    `offered` has the flags of the running command.
    """
    flag = flag if flag in offered else flag.replace("_", "-")
    return next((name for name in (flag, _CANONICAL_NAME.get(flag)) if name in offered), None)


def other_names(flag: str, offered: Collection[str]) -> list[str]:
    """Return the aliases of a flag, except aliases that the command itself uses for another option."""
    return [alias for alias in ALIASES_BY_FLAG.get(flag, ()) if alias not in offered]


def as_flag(key: str) -> str:
    """Return the flag for a key in a file. Keys such as vLLM's `tp` and llama.cpp's `ngl` get a single dash."""
    name = key.lstrip("-").replace("_", "-")
    is_short = any(f"-{name}" in flags for flags in (_CANONICAL_NAME, HINT_BY_FLAG, ignored_options.FLAGS))
    return f"-{name}" if is_short else f"--{name}"


def as_key(flag: str) -> str:
    """Return the key in a file for a flag: without its leading dashes, and with `_` for `-`."""
    return flag.lstrip("-").replace("-", "_")


def canonical_key(key: str) -> str:
    """Return dspark's name for a key in a file, with `_` for `-`."""
    return as_key(resolve_alias(as_flag(key)))


def find_replacement_hint(flag: str) -> str | None:
    """Return a hint on what dspark has in place of another server's option, or None."""
    name, dot, field = flag.partition(".")
    name = name.replace("_", "-")
    if dot and _CANONICAL_NAME.get(name, name) == "--speculative-config":
        return f"""give all fields in one JSON object: --speculative-config '{{"{field}": ...}}'"""
    return HINT_BY_FLAG.get(name) or HINT_BY_FLAG.get(name.replace("--no-", "--")) or reason_to_ignore(name, "true")


def resolve_alias(flag: str) -> str:
    """Return dspark's name for an alias, and any other flag as it is, with `-` for `_`."""
    flag = flag.replace("_", "-")
    return _CANONICAL_NAME.get(flag, flag)


def reason_to_ignore(flag: str, value: str) -> str | None:
    """Return why an option, under any of its names, is harmless with this value, or None if it is not."""
    return ignored_options.reason_to_ignore(resolve_alias(flag), value)


def find_similar_flag(flag: str, offered: Collection[str]) -> str | None:
    """Return the offered flag that `flag` abbreviates or misspells, or None."""
    option_by_key = {
        as_key(name): option
        for option in offered
        for name in (option, *ALIASES_BY_FLAG.get(option, ()))
        if name[:2] == "--"
    }
    completions = [name for name in option_by_key if name.startswith(f"{as_key(flag)}_")]
    if len(completions) == 1:
        return option_by_key[completions[0]]
    close_keys = difflib.get_close_matches(as_key(flag), option_by_key, n=1, cutoff=_MIN_SIMILARITY)
    return option_by_key[close_keys[0]] if close_keys else None
