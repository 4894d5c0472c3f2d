"""Checks the engine `cuda` on this GPU with tiny random models, for `dspark doctor --device cuda`.

`checks.list_cuda_checks` lists the checks. Each returns a summary for the user, or raises `MismatchError`.
"""

import json
import queue
import tempfile
from pathlib import Path

from dspark.app.doctor.checks import CannotCheckError, MismatchError
from dspark.app.serving import model_setup, verifier_setup
from dspark.models.engines.engine import CUDA, TORCH
from dspark.models.engines.on_cuda.engine import find_gpu_obstacle
from dspark.models.engines.on_cuda.trial import find_kernel_fault
from dspark.process.installation import triton_needs
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.sampling.on_device import check as sampler_check
from dspark.startup.settings import DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams
from dspark_spark.engine.runner import EngineRunner

PROMPTS = ((100, 7, 31), tuple(range(20, 80)), (5,))
"""The answer to the second prompt crosses the end of a page of the KV cache."""
ANSWER_TOKENS = 16


def check_kernels(device: str) -> str:
    """Check that the Triton kernels agree with the reference, in CUDA graphs too, and give equal bits."""
    _need_supported_gpu(device)
    if fault := find_kernel_fault(device) or sampler_check.check_kernels(device):
        if missing := triton_needs.describe_missing():
            raise CannotCheckError(missing)
        raise MismatchError(fault)
    return (
        "they and the sampler's match the reference, and a prompt's logits equal those of single steps in a CUDA graph"
    )


def check_served_pair(device: str) -> str:
    """Serve a tiny target with a drafter inside the round, and check that drafts change no greedy or seeded text."""
    _need_supported_gpu(device)
    with tempfile.TemporaryDirectory(prefix="dspark-doctor-", ignore_cleanup_errors=True) as folder:
        target = write_target(Path(folder, "target"))
        speculative = json.dumps({"model": str(write_drafter(Path(folder, "drafter"), target))})
        options = ModelOptions(str(target), device, engine=CUDA, slots=len(PROMPTS), max_context=128)
        model = model_setup.resolve(options, model_setup.describe(options), speculative, workers=1)
        verifier_options = VerifierOptions(decoding=DecodingOptions(speculative, adaptive_depth=False))
        runner = verifier_setup.load_spark(model.pair, verifier_setup.spark_settings(model, verifier_options)).engine
        runner.start()
        try:
            accepted_tokens = sum(_compare_answers(runner, temperature) for temperature in (0.0, 1.0))
        except MismatchError as error:
            if model.pair.engine.kernels == TORCH:
                raise CannotCheckError(f"only the kernels promise equal texts, and without them {error}") from None
            raise
        finally:
            runner.stop()
    if not accepted_tokens:
        raise MismatchError("no draft was accepted, so the drafter computes nonsense")
    return f"greedy and seeded texts are the same with and without drafts, of which {accepted_tokens} were accepted"


def _need_supported_gpu(device: str) -> None:
    if obstacle := find_gpu_obstacle(device):
        raise CannotCheckError(obstacle)


def _compare_answers(runner: EngineRunner, temperature: float) -> int:
    """Check that all prompts get the same answers with and without drafts. Return the number of accepted drafts."""
    undrafted, drafted = (_answer_all(runner, temperature, speculate) for speculate in (False, True))
    for expected, actual in zip(undrafted, drafted, strict=True):
        if _list_token_ids(actual) != _list_token_ids(expected):
            raise MismatchError(f"drafts change a text at temperature {temperature:g}")
    return sum(sum(delta.from_draft) for answer in drafted for delta in answer)


def _answer_all(runner: EngineRunner, temperature: float, speculate: bool) -> list[list[Delta]]:
    params = SamplingParams(temperature=temperature, seed=1, max_tokens=ANSWER_TOKENS, ignore_eos=True)
    lane = "match" if temperature else "auto"  # only this acceptance mode promises a seed's text with any drafts
    inboxes: list[queue.SimpleQueue[Delta]] = [queue.SimpleQueue() for _ in PROMPTS]
    for index, (prompt, inbox) in enumerate(zip(PROMPTS, inboxes, strict=True)):
        name = f"{temperature} {speculate} {index}"
        runner.submit(GenerateRequest(name, prompt, params, speculate, lane, cache_salt=name), inbox.put)
    return [_read_answer(inbox) for inbox in inboxes]


def _read_answer(inbox: queue.SimpleQueue[Delta]) -> list[Delta]:
    deltas = [inbox.get()]
    while not deltas[-1].finish_reason:
        deltas.append(inbox.get())
    if error := deltas[-1].error:
        raise RuntimeError(f"a request fails: {error}")
    return deltas


def _list_token_ids(answer: list[Delta]) -> list[int]:
    return [token_id for delta in answer for token_id in delta.token_ids]
