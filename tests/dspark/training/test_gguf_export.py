"""`dspark export NAME.gguf`: the file drafts as its checkpoint does, on the packed engine and on llama.cpp."""

import json
import shutil

import numpy as np
import pytest
import torch

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.on_llama_cpp import kind
from dspark.errors import UserError
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.stored_tensor import as_floats
from dspark.models.shapes import EMBED
from dspark.random_models import tiny_pair
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.training import portable
from dspark.training.export import write_checkpoint
from dspark_proto import Lane
from tests.dspark.drafters.on_llama_cpp.served import letters
from tests.dspark.training.serving import served_with
from tests.support import tiny_variants
from tests.support.rotated_models import write_copy, write_hybrid

pytestmark = pytest.mark.system

MOVED = {"hidden_size": 32, "target_hidden_size": 64}
CASES = {
    "new": {},
    "moved": MOVED,
    "moved with the whole vocabulary": MOVED | {"draft_vocab_size": 288},
    "confidence without Markov rows": {"confidence_with_markov": False},
}
ENGINES = ["packed", "llama.cpp"]


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return tiny_variants.write_packable_target(tmp_path_factory.mktemp("target"))


def write_drafter(folder, target, **changes):
    config = tiny_pair.drafter_config(open_target(str(target)).config, **changes)
    weights = tiny_pair.drafter_weights(config)
    weights[EMBED] = torch.randn(config.vocab_size, config.hidden_size, generator=torch.Generator().manual_seed(4))
    ids = (
        tiny_pair.draft_ids(config) if config.draft_vocab_size < config.vocab_size else torch.arange(config.vocab_size)
    )
    write_checkpoint(folder, config, weights, ids, "", own_embedding=config.target_hidden_size is not None)
    return folder


def export(checkpoint, target):
    path = checkpoint / "out" / "drafter.gguf"
    assert portable.export(checkpoint, open_outline(str(target)), path) == path.stat().st_size
    return path


def draft(drafter_kind, location, target, engine, dtype="packed", path=None):
    """Return the tokens of a chain after 40 random taps, their logits, and their confidence logits.

    The chain follows `path`, or else the drafter's best tokens, as llama.cpp's Markov head does.
    """
    settings = LoadSettings("cpu", dtype, 1, 128, threads=1, favour_repetition=False, engine=engine)
    drafter = drafter_kind.load(location, open_outline(str(target)), settings)
    taps = np.random.default_rng(0).standard_normal((40, 128), np.float32)
    drafter.open(0, "")
    drafter.add_taps(0, 0, (taps.view(np.uint32) >> 16).astype(np.uint16))
    logits = np.full((4, 288), -np.inf)
    chain = DraftChain(0, len(logits), DraftPolicy(1.0, 0, Lane.RATIO), [5])
    drafter.begin([chain])
    confidences = []
    for position, row in enumerate(logits):
        (output,) = drafter.next_logits([chain])
        row[drafter.draft_ids] = output.logits[: len(drafter.draft_ids)]
        confidences.append(output.confidence_logit)
        chain.tokens.append(path[position] if path else int(row.argmax()))
    return chain.tokens[1:], logits, confidences


def relative_error(values, expected):
    return np.linalg.norm(values - expected) / np.linalg.norm(expected)


def check_same_drafts(checkpoint, target, engine, request):
    if engine == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
    path, exported, confidences = draft(kind, export(checkpoint, target), target, engine)
    _, original, original_confidences = draft(dspark_checkpoint, checkpoint, target, "torch", "fp32", path)
    is_drafted = np.isfinite(original)
    np.testing.assert_array_equal(np.isfinite(exported), is_drafted)
    assert relative_error(exported[is_drafted], original[is_drafted]) < 0.15  # weights and activations have 8 bits
    assert confidences == pytest.approx(original_confidences, abs=0.4)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("case", CASES)
def test_the_logits_are_the_checkpoints(case, engine, target, tmp_path, request, caplog):
    check_same_drafts(write_drafter(tmp_path, target, **CASES[case]), target, engine, request)
    assert "that dspark does not" not in caplog.text


@pytest.mark.parametrize("engine", ENGINES)
def test_a_target_with_mrope_gets_sections_that_change_no_draft(engine, target, tmp_path, request):
    checkpoint = write_drafter(tmp_path / "drafter", target)
    with_mrope = shutil.copytree(target, tmp_path / "target")
    fields = json.loads((target / "config.json").read_text()) | {"rope_parameters": {"mrope_section": [6, 5, 5]}}
    (with_mrope / "config.json").write_text(json.dumps(fields))
    check_same_drafts(checkpoint, with_mrope, engine, request)
    keys = GgufContainer(checkpoint / "out" / "drafter.gguf").under("dflash.")
    assert keys["rope.dimension_sections"] == [16, 0, 0, 0]


def test_a_server_accepts_its_drafts(target, tmp_path):
    exported = export(tiny_pair.write_drafter(tmp_path, target), target)
    with served_with(target, exported) as server:
        (answer,) = server.answers(letters(1, 20))
    assert answer.last.stats.accepted >= 5


def test_the_draft_context_window_becomes_a_sliding_window(target, tmp_path):
    exported = export(write_drafter(tmp_path, target, reach=256), target)
    assert kind.read(str(exported), open_outline(str(target)).config).packed.config.windows == (256, 256)


@pytest.mark.parametrize(("changes", "borrowed"), [({}, ["token_embd.weight"]), (MOVED, [])])
def test_only_the_targets_own_embedding_is_left_out(changes, borrowed, target, tmp_path):
    exported = export(write_drafter(tmp_path, target, **changes), target)
    assert kind.read(str(exported), open_outline(str(target)).config).graph.borrowed_tensors == borrowed


def test_an_embedding_with_a_hadamard_rotation_is_stored_unrotated(tmp_path):
    original = write_hybrid(tmp_path)
    rotated = write_copy(original, tmp_path / "rotated.gguf")
    exported = GgufContainer(export(write_drafter(tmp_path / "drafter", original), rotated))
    embeddings = (as_floats(file.stored("token_embd.weight")) for file in (exported, GgufContainer(original)))
    assert relative_error(*embeddings) < 0.03  # it has 8 bits


def test_no_file_is_overwritten_and_a_bad_place_is_named(target, tmp_path):
    checkpoint = write_drafter(tmp_path, target)
    taken = tmp_path / "model.gguf"
    taken.write_bytes(b"mine")
    with pytest.raises(UserError, match="exists already"):
        portable.export(checkpoint, open_outline(str(target)), taken)
    with pytest.raises(UserError, match="cannot be written"):
        portable.export(checkpoint, open_outline(str(target)), taken / "drafter.gguf")
    assert taken.read_bytes() == b"mine"
