"""The models of a run: a target, two versions of a drafter that fits it, and how much is asked of them.

``tiny`` is a pair of random weights, written on the fly, for quick runs; ``embedded`` is the target and the drafter
that ship, or with a draft model SmolLM2-360M and its small sibling; ``translated`` is ``tiny`` with a draft model
of another tokenizer; ``recurrent`` is ``tiny`` with a Qwen3.5; ``llama.cpp`` is a random OLMo 2 on that engine;
``vision`` is ``tiny`` as a GGUF with an image encoder.
The second version of a drafter has another identity: a worker that serves it is another worker.

torch is imported when a pair is written.

`--method` chooses the source of drafts:

- `dspark`, the default, serves 16 requests at once with the embedded SmolLM2-135M and its drafter.
- `draft_model` downloads SmolLM2-360M and -135M. It serves two requests for each worker, because with more the draft
  model would stop working ahead.
- `suffix` serves 16 requests with prompt lookup alone. Its only fault is `disconnect`.

`--pair llama.cpp` computes in fp32, so that its texts do not depend on the batch.
"""

import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dspark.errors import UserError

DSPARK = "dspark"
DRAFT_MODEL = "draft_model"
PROMPT_LOOKUP = "suffix"
VISION = "vision"
LARGER = "HuggingFaceTB/SmolLM2-360M-Instruct"
SIBLING = "HuggingFaceTB/SmolLM2-135M-Instruct"


@dataclass(frozen=True)
class Pair:
    """A target, as `--target` takes it, and two versions of its drafter, or none for prompt lookup.

    `max_tokens` limits an answer, `context` is that of endpoint and workers, and `draft_deadline_ms` limits a round.
    `method` is the source of drafts, as users name it. With `copy`, prompt lookup may take rounds from a drafter, as in
    production. `options` go to the endpoint. With an `mmproj`, some requests have images.
    """

    target: str
    drafters: tuple[Path, ...]
    max_tokens: int
    context: int
    draft_deadline_ms: int
    method: str = DSPARK
    copy: bool = True
    options: tuple[str, ...] = ()
    mmproj: Path | None = None


def tiny_pair(directory: Path, method: str = DSPARK, *, translated: bool = False, recurrent: bool = False) -> Pair:
    """Random weights, the same in every run."""
    from dspark.random_models.tiny_pair import write_drafter, write_noisy_copy
    from tests.support.tiny_variants import write_noisy_copy_with_other_tokenizer, write_packable_target

    target = (_write_hybrid if recurrent else write_packable_target)(directory / "target")
    write_same_tokenizer = write_noisy_copy if method == DRAFT_MODEL else write_drafter
    write = write_noisy_copy_with_other_tokenizer if translated else write_same_tokenizer
    seeds = () if method == PROMPT_LOOKUP else (1, 2)
    drafters = tuple(write(directory / f"drafter-{seed}", target, seed=seed) for seed in seeds)
    return Pair(str(target), drafters, max_tokens=128, context=320, draft_deadline_ms=300, method=method)


def vision_pair(directory: Path, method: str = DSPARK) -> Pair:
    """Write a tiny GGUF and its image encoder, which takes milliseconds for an image. Raises UserError."""
    from dspark.models.engines.llama_cpp.llama_install import mtmd_obstacle
    from dspark.random_models.tiny_pair import write_drafter
    from tests.support.tiny_vision import write_mmproj, write_packable_idefics_target

    if method == DRAFT_MODEL:
        raise UserError(f"--pair {VISION} has no draft model: use another --method")
    if obstacle := mtmd_obstacle():
        raise UserError(obstacle)
    target = write_packable_idefics_target(directory / "target.gguf")
    seeds = () if method == PROMPT_LOOKUP else (1, 2)
    drafters = tuple(write_drafter(directory / f"drafter-{seed}", target, seed=seed) for seed in seeds)
    mmproj = write_mmproj(directory / "mmproj.gguf")
    return Pair(str(target), drafters, max_tokens=128, context=320, draft_deadline_ms=300, method=method, mmproj=mmproj)


def llama_pair(directory: Path, method: str = DRAFT_MODEL) -> Pair:
    """Random weights with a sliding window. In fp32 throughout, so that no batch changes a text. Raises UserError."""
    from dspark.models.engines import register
    from dspark.models.engines.engine import LLAMA, ModelEngineOptions
    from tests.support.tiny_gguf import BATCH_INVARIANT_OPTIONS, write_gguf

    register.candidates(ModelEngineOptions(LLAMA))
    noises = (0.0,) if method == PROMPT_LOOKUP else (0.0, 0.04, 0.05)
    target, *drafters = (write_gguf(directory / f"noise-{noise}.gguf", "olmo2", noise=noise) for noise in noises)
    return Pair(target, tuple(map(Path, drafters)), 128, 320, 300, method, options=BATCH_INVARIANT_OPTIONS)


def _write_hybrid(directory: Path) -> Path:
    """Write a Qwen3.5 with damped layer outputs, so that its texts repeat enough for drafts to be accepted."""
    from safetensors.torch import load, save_file

    from dspark.random_models import tiny_hybrid

    file = tiny_hybrid.write(directory, mtp=False, wrapped=False) / "model.safetensors"
    weights = load(file.read_bytes())
    outputs = ("out_proj.weight", "o_proj.weight", "down_proj.weight")
    save_file({name: w / 4 if name.endswith(outputs) else w for name, w in weights.items()}, str(file))
    return directory


def embedded_pair(directory: Path, method: str = DSPARK) -> Pair:
    """Real weights; the second version has the same ones in another file. Raises UserError without a download."""
    from dspark.hub import hub
    from dspark.startup.speculative import EMBEDDED_DRAFTER

    target, first = (
        (str(hub.locate(LARGER).download()), hub.locate(SIBLING).download())
        if method == DRAFT_MODEL
        else ("embedded", EMBEDDED_DRAFTER)
    )
    drafters = () if method == PROMPT_LOOKUP else (first, _as_another_version(first, directory / "drafter-2"))
    return Pair(target, drafters, max_tokens=48, context=320, draft_deadline_ms=1000, method=method)


def _as_another_version(drafter: Path, directory: Path) -> Path:
    from safetensors import safe_open
    from safetensors.torch import save_file

    shutil.copytree(drafter, directory)
    weights = directory / "model.safetensors"
    with safe_open(str(weights), framework="pt") as opened:
        tensors = {name: opened.get_tensor(name) for name in opened.keys()}  # noqa: SIM118 (safe_open is no mapping)
        metadata = dict(opened.metadata() or {})
    weights.unlink()
    save_file(tensors, str(weights), metadata={**metadata, "version": "2"})
    return directory


PAIRS: Mapping[str, Callable[[Path, str], Pair]] = {
    "tiny": tiny_pair,
    "embedded": embedded_pair,
    "translated": partial(tiny_pair, translated=True),
    "recurrent": partial(tiny_pair, recurrent=True),
    "llama.cpp": llama_pair,
    VISION: vision_pair,
}
