"""Reads a model's default sampling parameters, for vLLM's option `--generation-config`.

They come from its `generation_config.json`, or for a GGUF from its metadata and from any Ollama Modelfile.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from dspark.errors import UserError
from dspark.hub import hub, model_names
from dspark.models.config import merged_ids, read_json
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.weight_files import is_gguf
from dspark.process.files.user_folders import expand_home
from dspark.targets.ignored_keys import MODEL_LEVEL_KEYS

AUTO: Final = "auto"
NO_MODEL_DEFAULTS: Final = "vllm"
FILE: Final = "generation_config.json"

EMBEDDED_SAMPLING: Final[Mapping[str, Any]] = {"temperature": 0.2, "top_p": 0.9, "max_new_tokens": 256}
"""The sampling defaults of the target `embedded`, the SmolLM2-135M that comes with dspark.

At temperature 1, a model of this size loses its topic, and may never end its answer.
"""

_GGUF_SAMPLING_PREFIX = "general.sampling."
_GGUF_KEYS = {
    "temp": "temperature",
    "top_p": "top_p",
    "top_k": "top_k",
    "min_p": "min_p",
    "penalty_repeat": "repetition_penalty",
    "penalty_last_n": "repeat_last_n",
}
"""The request field for each GGUF sampling key. A key that is not listed keeps its whole GGUF name."""
_OLLAMA_KEYS = {"repeat_penalty": "repetition_penalty", "num_predict": "max_new_tokens", "stop": "stop_strings"}
"""The parameters of Ollama that have another name in a generation config."""
_OLLAMA_RUNNER_KEYS = re.compile(
    r"num_(ctx|batch|gpu|thread|keep|gqa)|main_gpu|use_m(map|lock)|draft_num_predict"
    # Ollama no longer reads these, but stored models have them. That of `codellama` restates its GGUF's RoPE base.
    r"|rope_frequency_(base|scale)|numa|low_vram|f16_kv|logits_all|vocab_only|embedding_only"
)
"""The parameters that only tune Ollama's own process."""
_OLLAMA_REPEAT_LAST_N = 64


def generation_config(choice: str, target: str, gguf: GgufContainer | None = None) -> Mapping[str, Any]:
    """Return the defaults that `--generation-config` names: `auto` (the target's), `vllm` (none), or a folder.

    They are empty if the target has none. `gguf` is the target's file if that is open already, which saves reading its
    large header again. Raises UserError for a folder without the file, and for a file that is not JSON.
    """
    if choice == NO_MODEL_DEFAULTS:
        return {}
    if choice == AUTO and target == "embedded":
        return EMBEDDED_SAMPLING
    path = hub.locate(target).download() if choice == AUTO else expand_home(choice)
    if choice == AUTO and is_gguf(path):
        return _read_gguf_defaults(gguf or GgufContainer(path)) | read_ollama_parameters(target)
    if (file := path / FILE).is_file():
        return read_json(file)
    if choice == AUTO:
        return {}
    raise UserError(f"--generation-config {choice}: give 'auto', 'vllm', or a folder that has a {FILE}")


def list_contradictions(config: Mapping[str, Any], target: str, gguf: GgufContainer | None = None) -> list[str]:
    """Return the keys in which another folder's config differs from what only the target's files can set.

    The target may end at further tokens, since its config.json, its template or its GGUF name some too.
    """
    given_keys = [key for key in MODEL_LEVEL_KEYS if config.get(key) not in (None, [])]
    own_config = generation_config(AUTO, target, gguf) if given_keys else {}
    if all(config[key] == own_config.get(key) for key in given_keys):
        return []  # this saves loading the tokenizer

    from dspark.models.engines import register
    from dspark.targets.source import open_target

    source = open_target(target)
    end_ids = set(merged_ids((), config.get("eos_token_id")))
    own_end_ids = set(merged_ids((), own_config.get("eos_token_id")))
    suppressed_ids = set(merged_ids((), config.get("suppress_tokens")))
    keys = []
    if end_ids and not own_end_ids <= end_ids <= set(register.read_tokenizer(source).eos_ids):
        keys.append("eos_token_id")
    if suppressed_ids and suppressed_ids != set(source.suppressed_ids()):
        keys.append("suppress_tokens")
    return keys


def read_ollama_parameters(target: str) -> dict[str, Any]:
    """Return the PARAMETER lines of a target's Modelfile as a generation config, which is empty without a Modelfile."""
    parameters = model_names.resolve(target).read_modelfile().parameters
    config = {
        _OLLAMA_KEYS.get(key, key): value for key, value in parameters.items() if not _OLLAMA_RUNNER_KEYS.fullmatch(key)
    }
    if config.get("max_new_tokens") in (0, -1, -2):  # Ollama's values for no limit
        del config["max_new_tokens"]
    if "repetition_penalty" in config:
        config.setdefault("repeat_last_n", _OLLAMA_REPEAT_LAST_N)
    return config


def _read_gguf_defaults(file: GgufContainer) -> dict[str, Any]:
    """Return a GGUF's sampling defaults, with each fp32 value as the shortest decimal, which the publisher wrote."""
    stored_defaults = file.under(_GGUF_SAMPLING_PREFIX)
    defaults = {_GGUF_KEYS.get(key, _GGUF_SAMPLING_PREFIX + key): value for key, value in stored_defaults.items()}
    return {
        name: float(str(np.float32(default))) if isinstance(default, float) else default
        for name, default in defaults.items()
    }
