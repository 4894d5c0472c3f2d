"""Declares the command-line options that several commands share, with their parsers and help texts.

An *engine* is the backend that computes a model: packed (dspark's own CPU kernels), torch or llama.cpp.
"""

import re
from pathlib import Path
from typing import Annotated, Any, get_args

import typer

from dspark.errors import UserError
from dspark.models.engines.engine import (
    ALL_LAYERS,
    AUTO,
    AUTO_LAYERS,
    KvCacheDtypeName,
    ModelEngineOptions,
    QuantizationName,
)
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES, LlamaLoadSettings
from dspark.models.engines.register import ENGINES

PARSED_AUTO = "parsed_auto"
"""A key in a field's metadata. Its value is what the option's parser returns for `auto`, if that is not None."""
DEFAULT_SPECULATIVE = "{}"
DEFAULT_URL = "http://127.0.0.1:8000"
DEFAULT_TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"
LONGEST_CONTEXT = 1 << 24
_TOKENS_PER_SUFFIX = {"": 1, "k": 1000, "K": 1024, "m": 1000**2, "M": 1024**2}
_DTYPE_ALIASES = {"bfloat16": "bf16", "float32": "fp32", "float": "fp32", "f32": "fp32"}
_MAX_LAYERS = 1 << 20
_UNLIMITED_GIB = float(1 << 30)


def complete_model(incomplete: str) -> list[str]:
    """Return the names of downloaded models that begin with `incomplete`, for the shell's completion."""
    from dspark.hub import hub_cache, lm_studio, ollama

    names = {*hub_cache.list_repositories(), *ollama.list_models(), *lm_studio.list_models()}
    return sorted(name for name in names if name.startswith(incomplete))


def validate_device(value: str) -> str:
    if value != "cpu" and not value.startswith("cuda"):
        raise typer.BadParameter("use 'cpu' or 'cuda'")
    return value


def _check_engine(value: str) -> str:
    if value != AUTO and value not in ENGINES:
        raise typer.BadParameter(f"use {' or '.join(map(repr, (AUTO, *ENGINES)))}")
    return value


def _check_dtype(value: str) -> str:
    value = _DTYPE_ALIASES.get(value, value)
    if value in ("half", "float16", "fp16", "f16"):
        raise typer.BadParameter("dspark does not compute in fp16: use 'bf16', or 'auto', which reads fp16 weights too")
    if value not in ("auto", "packed", "packed16", "fp32", "bf16"):
        raise typer.BadParameter("use 'auto', 'packed', 'packed16', 'fp32' or 'bf16'")
    return value


def _check_kv_cache_dtype(value: str) -> str:
    if value not in get_args(KvCacheDtypeName):
        raise typer.BadParameter(
            "leave it out, or use 'f16' or 'int8'; with --device cuda, safetensors get only a KV cache of 16 bits"
        )
    return value


def _check_quantization(value: str) -> str:
    if value not in get_args(QuantizationName):
        raise typer.BadParameter(
            "leave it out for a checkpoint in FP8, NVFP4 or MXFP4, and for a GGUF, because dspark reads the format "
            "from the files; on a CPU, 'int8' and 'int4' quantise weights in floats"
        )
    return value


def _parse_context_length(value: str) -> int:
    """Parse a context length, where 0 leaves it to dspark.

    As in vLLM and llama.cpp, `8k` is 8000, `8K` is 8192, and `auto` and `-1` mean the same as 0.
    """
    text = str(value).strip()
    if text in ("auto", "0", "-1"):
        return 0
    number = re.fullmatch(r"(\d{1,12}(?:\.\d+(?=[kKmM]))?)([kKmM]?)", text.replace("_", ""))
    tokens = round(float(number[1]) * _TOKENS_PER_SUFFIX[number[2]]) if number else 0
    if not 16 <= tokens <= LONGEST_CONTEXT:
        raise typer.BadParameter(f"give 16 to {LONGEST_CONTEXT} tokens, as in 8192 or 8K, or 'auto'")
    return tokens


def _parse_gpu_layers(value: str) -> int:
    """Parse a number of GPU layers. The words `auto` and `all` become llama.cpp's special numbers."""
    text = str(value).strip()
    if text in ("auto", "all"):
        return AUTO_LAYERS if text == "auto" else ALL_LAYERS
    if not re.fullmatch(r"-?[0-9]{1,18}", text):
        raise typer.BadParameter("give a number of layers, 'all' or 'auto'")
    return max(ALL_LAYERS, min(int(text), _MAX_LAYERS))


def _check_tensor_split(value: str) -> str:
    try:
        LlamaLoadSettings.of(ModelEngineOptions(tensor_split=value))
    except UserError as error:
        raise typer.BadParameter(error.remedy) from None
    return value


def _check_cache_type(value: str | None) -> str | None:
    if value is not None and value not in CACHE_TYPES:
        raise typer.BadParameter(f"use one of {', '.join(CACHE_TYPES)}")
    return value


def finite_gib(limit_gib: float) -> float:
    """Replace the size limit `inf` by one that no disk reaches, so that it can be converted to bytes."""
    return min(limit_gib, _UNLIMITED_GIB)


def llama_option(text: str, *flags: str, **settings: Any) -> Any:
    """Declare an option that means what it means in llama.cpp. `text` is its help."""
    return typer.Option(*flags, help=text, rich_help_panel="The engine llama.cpp", **settings)


def gpu_layers(text: str) -> Any:
    """Declare an option that takes a number of GPU layers. `text` is its help."""
    return llama_option(text, parser=_parse_gpu_layers, metavar="N|all|auto", show_default="auto")


def cache_type(text: str) -> Any:
    """Declare an option that takes one of llama.cpp's KV cache types. `text` is its help."""
    return llama_option(text, callback=_check_cache_type, metavar="TYPE")


TensorSplit = Annotated[
    str,
    llama_option(
        "The share of the layers that each GPU gets, such as 3,1.",
        callback=_check_tensor_split,
        show_default="by their free memory",
    ),
]


def json_text(given: str) -> str:
    """Return the text of a JSON option: the content of the file that it names, or else the value itself.

    A byte order mark, as `$(cat FILE)` may leave it, is removed.
    """
    from dspark_proto.transports import settings_files
    from dspark_proto.transports.text_file import TextFileError, decode

    text = given.removeprefix("\ufeff")
    if text.lstrip().startswith("{") or not (text and settings_files.exists(Path(text))):
        return text
    try:
        return decode(settings_files.read(Path(text)).content, Path(text))
    except (OSError, TextFileError) as error:
        raise typer.BadParameter(str(error)) from None


Target = Annotated[
    str,
    typer.Option(
        help="The target model: ORG/NAME on the Hugging Face hub (ORG/NAME:Q8_0 for a GGUF there), a short name "
        "such as qwen3.5:4b, a model directory, a GGUF file, the name of one in Ollama or LM Studio, or 'embedded' "
        "(SmolLM2-135M-Instruct)."
    ),
]
Device = Annotated[
    str,
    typer.Option(
        callback=validate_device,
        help="Where to compute: 'cpu', 'cuda', or one GPU such as 'cuda:1'. A server that is given none may run a GGUF "
        "on llama.cpp's GPUs.",
    ),
]
Engine = Annotated[
    str,
    typer.Option(
        callback=_check_engine,
        help=f"What computes the target and its drafter: {' or '.join(map(repr, ENGINES))}. 'auto' takes the first "
        "of them that can, or llama.cpp where only that can use the GPU.",
    ),
]
Dtype = Annotated[
    str,
    typer.Option(
        "--dtype",
        callback=_check_dtype,
        help="How to compute. On a CPU, 'packed' uses the weights as the file stores them, and 'packed16' adds "
        "finer activations, which give nearly the logits of fp32 and are slower, most of all in large batches. "
        "'fp32' and 'bf16' convert the weights. 'auto' takes the fastest.",
    ),
]
AllowZeroWeights = Annotated[
    bool,
    typer.Option(
        "--allow-zero-weights",
        help="Accept a target whose weights are partly zeros, which otherwise counts as an interrupted copy.",
    ),
]
Quantization = Annotated[
    str,
    typer.Option(
        callback=_check_quantization,
        help="'int8' or 'int4' quantises weights that are stored in bf16, fp16 or fp32 while they are loaded "
        "(packed dtypes only). 'none' leaves them as they are.",
    ),
]
KvCacheDtype = Annotated[
    str,
    typer.Option(
        callback=_check_kv_cache_dtype,
        help="The type of the target's KV cache beside packed weights: 'f16', or 'int8' for half the memory at some "
        "cost in quality. The default is faster 16-bit integers, or else f16. It is int8 only where memory is short, "
        "and on llama.cpp never for a model with key biases, such as Qwen2.5. Other weights have a cache in --dtype.",
    ),
]
THREADS_OPTION = typer.Option(
    min=1,
    help="The threads of each process. By default there is one for each fast physical core, and a server's packed "
    "engine adds the efficiency cores for large batches if that measures faster.",
)
Threads = Annotated[int | None, THREADS_OPTION]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object instead of text.")]
Speculative = Annotated[
    str,
    typer.Option(
        "--speculative-config",
        callback=json_text,
        help="JSON as vLLM takes it, or its file, with `method` (dspark, dflash, eagle3, mtp, draft_model, ngram or "
        "suffix), `model` and `num_speculative_tokens` (0 serves the target alone). By default dspark chooses.",
    ),
]
SERVED_CONTEXT_OPTION = typer.Option(
    parser=_parse_context_length,
    metavar="TOKENS",
    show_default="the model's own, as far as memory allows",
    help="The context length: the maximum tokens of prompt plus answer, such as 8192 or 8K.",
)
PromptLookup = Annotated[
    bool,
    typer.Option(
        "--copy/--no-copy",
        help="Prompt lookup (n-gram drafts): where a text repeats itself, take drafts from its earlier occurrence. "
        "--no-copy also turns off a drafter's phrases.",
    ),
]
