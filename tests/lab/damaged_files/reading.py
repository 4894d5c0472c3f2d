"""The process under the sanitizers: it loads each case as a server does, and computes with it.

It prints a line before a case and one after it, so that whoever reads them knows which case has killed it.
"""

import json
import logging
import shutil
import signal
import sys
import traceback
import warnings
from pathlib import Path

import numpy as np

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.errors import UserError
from dspark.models.engines.packed import native_support, weights
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.sampling.philox import Keys
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_proto import Lane
from dspark_workers.chain import ProposalBuilder
from dspark_workers.samplers import sampler_for
from tests.lab.damaged_files import sanitizers
from tests.lab.damaged_files.cases import Case, whole_target

RAN, REFUSED, NEEDS_TORCH = "ran", "refused", "needs torch"
_PROCESSOR_SECONDS = 60
"""Of one case, which takes some milliseconds. Time on the clock would depend on the machine's load."""
_POLICIES = DraftPolicy(0.0, 1, Lane.GREEDY), DraftPolicy(1.0, 1, Lane.MATCH), DraftPolicy(1.0, 16, Lane.RATIO)
_OPTIONS = (
    *({"dtype": dtype} for dtype in ("packed", "packed16", "fp32")),
    {"dtype": "packed", "quantization": "int8", "kv_cache_dtype": "int8"},
    {"dtype": "packed", "quantization": "int4"},
)


def write(folder, files):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(content)


def serve(case, folder):
    is_gguf = case.reader == "gguf"
    path = str(folder / min(case.files) if is_gguf else folder)
    if case.random.random() < 0.3:  # what a worker reads of it
        outline = open_outline(path)
        assert outline.config.vocab_size > 0
        dict(outline.stored())
    source = open_target(path)
    if is_gguf:
        source.tokenizer().encode("ab")
    is_quantised = is_gguf or any(b"_blocks" in content for content in case.files.values())  # gpt-oss's MXFP4
    options = case.random.choice(_OPTIONS[:3] if is_quantised or native_support.obstacle(source.config) else _OPTIONS)
    length, last = min(source.config.max_context, 12), source.config.vocab_size - 1
    model, _ = load_for_serving(source, device="cpu", max_positions=length, **options)
    segments = [Segment(0, 0, [last] * length), Segment(1, 0, [0])]
    model.forward(model.new_cache(2, length), segments, tap_layers=[0])


def draft(case, folder, target):
    spec = dspark_checkpoint.read(str(folder), target.config)
    drafter = dspark_checkpoint.load(folder, target, LoadSettings("cpu", "packed", len(_POLICIES), 16))
    sampler, drafts = sampler_for(drafter, spec.vocab_size, 16), []
    for slot, policy in enumerate(_POLICIES):
        *text, anchor = case.random.choices([0, 1, 2, 3, spec.vocab_size - 1], k=9)
        drafter.open(slot, None)
        drafter.add_tokens(slot, 0, text)
        drafter.add_taps(slot, 0, np.full((len(text), spec.tap_width), 0x3F00, np.uint16))
        drafts.append(
            ProposalBuilder(DraftChain(slot, spec.max_depth, policy, [anchor]), len(text), Keys(1, slot, 0, 0))
        )
    sampler.sample(drafts)
    for one in drafts:
        # Weights may be anything, and logits that are no numbers fail their own request.
        if one.error and not (case.damage and isinstance(one.error, ValueError)):
            raise one.error
        assert all(0 <= token < spec.vocab_size for token in one.proposal.tokens)


def outcome(case, folder, target):
    """One of the three words, or else what went wrong."""
    write(folder, case.files)
    try:
        serve(case, folder) if case.reader in ("safetensors", "gguf") else draft(case, folder, target)
    except UserError as error:
        if not case.damage:
            return f"a whole file is refused: {error}"
        return REFUSED if str(folder) in str(error) else f"the error names no file: {error}"
    except BaseException as error:  # a panic in Rust is no Exception
        is_torch = isinstance(error, ModuleNotFoundError) and error.name.startswith("torch")
        return NEEDS_TORCH if is_torch and case.damage else traceback.format_exc(-3)
    return RAN


def main(folder, seed, first, end, instructions, with_torch):
    folder = Path(folder)
    warnings.simplefilter("ignore")
    logging.disable()
    if not with_torch:
        sys.modules["torch"] = None
    write(folder / "target", whole_target())
    with sanitizers.install(folder):
        target = open_outline(str(folder / "target"))
        for number in range(first, end):
            print(number, flush=True)
            signal.setitimer(signal.ITIMER_PROF, _PROCESSOR_SECONDS)  # its default action ends the process, also in C
            case = Case(seed, number)
            chosen = case.random.choice(instructions)
            step_library.usable_instructions = lambda chosen=chosen: (chosen,)
            weights.best_instructions.cache_clear()
            print(json.dumps(outcome(case, folder / "case", target)), flush=True)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
