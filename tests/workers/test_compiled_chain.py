"""A chain that is drawn in one call is the one that Python draws position by position."""

from copy import replace
from types import SimpleNamespace

import numpy as np
import pytest

from dspark.drafters.answers.memory import START, AnswerMemory
from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.blocks.compiled import CompiledBlockDrafter
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.phrases import FEATURES, HIDDEN, OUTPUTS, PhraseIndex, Phrases, obstacle
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.models.families import from_hf
from dspark.models.files.weight_files import PHRASES
from dspark.models.shapes import EMBED
from dspark.native import step_library
from dspark.random_models import tiny_pair
from dspark.sampling.dyadic import pack_rows
from dspark.sampling.philox import Keys
from dspark.targets.outline import open_outline
from dspark_proto import Lane
from dspark_workers.chain import ChainSampler, ProposalBuilder
from dspark_workers.compiled_chain import CompiledSampler
from dspark_workers.samplers import sampler_for
from tests.dspark.models.stored import from_tensor
from tests.support import tiny_variants

pytestmark = pytest.mark.skipif(bool(obstacle()) or not step_library.library(), reason="it needs both libraries")
VOCAB, END = 3600, 20
COMPILED = [
    DraftPolicy(0.0, 1, Lane.GREEDY),
    DraftPolicy(0.0, 16, Lane.RATIO),
    DraftPolicy(0.02, 16, Lane.RATIO),  # some entries get no count
    DraftPolicy(1.0, 64, Lane.RATIO),
    DraftPolicy(0.3, 1, Lane.MATCH),
]
POLICIES = [*COMPILED, DraftPolicy(1.0, 0, Lane.RATIO), DraftPolicy(1.0, 256, Lane.RATIO)]


def random_phrases(random):
    weights = [random.normal(size=shape).astype(np.float32) / 2 for shape in ((FEATURES, HIDDEN), (OUTPUTS, HIDDEN), 2)]
    weights[1][:2] *= 4  # so that some tokens outside the draft vocabulary win
    return Phrases(random.integers(0, 12, 500, np.int32), *weights)


@pytest.fixture(scope="module")
def network():
    target = replace(from_hf(tiny_pair.hf_config(head_dim=32)), vocab_size=VOCAB)
    config = tiny_pair.drafter_config(target, markov_rank=32, draft_vocab_size=2395)  # no whole number of panels
    weights = tiny_pair.drafter_weights(config) | {EMBED: tiny_pair.target_weights(target)["model.embed_tokens.weight"]}
    return PackedDrafter(config, {name: from_tensor(tensor) for name, tensor in weights.items()}, max_positions=64)


def drafted(network, sampler, seed, broken_slot=None):
    """One round of a request for each policy. Every third token is outside the draft vocabulary."""
    random, ids = np.random.default_rng(seed), np.flatnonzero(np.arange(VOCAB) % 3)[: network.config.draft_vocab_size]
    drafter = CompiledBlockDrafter(network, ids, len(POLICIES), 32, PhraseIndex(random_phrases(random), ids, VOCAB))
    drafts = []
    for slot, policy in enumerate(POLICIES):
        *text, anchor = random.integers(0, 12, END + 1).tolist()
        drafter.open(slot, None)
        drafter.add_tokens(slot, 0, text)
        taps = random.integers(0x3D00, 0x3F80, (END, network.config.tap_width), np.uint16)
        drafter.add_taps(slot, 0, taps | 0x7FC0 if slot == broken_slot else taps)
        drafts.append(
            ProposalBuilder(DraftChain(slot, 1 + (seed + slot) % 4, policy, [anchor]), END, Keys(-seed, slot, 7, 1))
        )
    sampler(drafter, VOCAB).sample(drafts)
    return drafts


def on_wire(draft):
    proposal = draft.proposal
    shape = len(proposal.tokens), draft.chain.policy.support or VOCAB
    arrays = np.ones(shape, np.int32), np.ones(shape, np.float32), np.ones(shape[0], np.int32)
    pack_rows(proposal.rows, shape[1], *arrays)
    return proposal.tokens, proposal.confidences, draft.chain.tokens, draft.drawn, [part.tobytes() for part in arrays]


def test_tokens_rows_and_confidences_are_pythons(network):
    forced_tokens = set()
    for seed in range(40):
        found, wanted = (drafted(network, sampler, seed) for sampler in (CompiledSampler, ChainSampler))
        assert not any(draft.error for draft in found)
        assert list(map(on_wire, found)) == list(map(on_wire, wanted))
        forced_tokens |= {(draft.chain.slot, token % 3 == 0) for draft in found for token in draft.proposal.tokens}
    assert len(forced_tokens) == 2 * len(POLICIES)


def remembering(kind):
    """A sampler whose requests have a scope with many answers."""

    def make(drafter, vocab):
        recall = AnswerRecall(AnswerMemory(scopes=1, tokens=512), vocab)
        recall.memory.add(1, np.array([START, *[*range(12)] * 20], np.int32))
        sampler = kind(drafter, vocab, recall)

        def sample(drafts):
            for draft in drafts:
                draft.answer = recall.new_answer(1)
                draft.answer.tokens.extend([(draft.chain.tokens[0] - back) % 12 for back in (2, 1, 0)])
            sampler.sample(drafts)

        return SimpleNamespace(sample=sample)

    return make


def test_remembered_answers_are_mixed_in_as_in_python(network):
    changed = set()
    for seed in range(10):
        samplers = remembering(CompiledSampler), remembering(ChainSampler), CompiledSampler
        found, wanted, plain = (list(map(on_wire, drafted(network, sampler, seed))) for sampler in samplers)
        assert found == wanted
        changed |= {slot for slot in range(len(POLICIES)) if found[slot][0] != plain[slot][0]}
    assert len(changed) == len(POLICIES)


def test_python_draws_only_dense_and_wide_rows(network, monkeypatch):
    left = []
    monkeypatch.setattr(ChainSampler, "finish", lambda self, drafts: left.extend(drafts))
    drafted(network, CompiledSampler, 0)
    assert [draft.chain.policy for draft in left] == POLICIES[len(COMPILED) :]


@pytest.mark.parametrize("slot", [0, 3])
def test_taps_that_are_no_numbers_fail_their_own_request(network, slot):
    found, sound = drafted(network, CompiledSampler, 1, slot), drafted(network, ChainSampler, 1)
    assert isinstance(found.pop(slot).error, ValueError)
    del sound[slot]
    assert list(map(on_wire, found)) == list(map(on_wire, sound))


@pytest.mark.parametrize("token", [-1, VOCAB, 1 << 40])
def test_a_token_outside_the_vocabulary_is_left_to_python_which_names_it(network, token):
    def after_the_pass(drafter, vocab):
        begin = drafter.begin

        def begin_and_change(chains):
            begin(chains)
            chains[0].tokens[0] = token

        drafter.begin = begin_and_change
        return CompiledSampler(drafter, vocab)

    with pytest.raises((ValueError, IndexError), match=r"outside the vocabulary|out of bounds"):
        drafted(network, after_the_pass, 0)


@pytest.mark.parametrize(
    ("dtype", "confidence_head", "wanted"),
    [("packed", True, CompiledSampler), ("packed", False, ChainSampler), ("fp32", True, ChainSampler)],
)
def test_a_worker_takes_it_for_a_packed_checkpoint_with_phrases(tmp_path, dtype, confidence_head, wanted):
    target = tiny_variants.write_packable_target(tmp_path / "target")
    directory = tiny_pair.write_drafter(tmp_path / "drafter", target, confidence_head=confidence_head)
    (directory / PHRASES).write_bytes(random_phrases(np.random.default_rng(0)).packed())
    drafter = dspark_checkpoint.load(directory, open_outline(str(target)), LoadSettings("cpu", dtype, 1, 32))
    assert type(sampler_for(drafter, 288, 16)) is wanted
