"""vLLM's rejection sampler behind the plugin's `Proposer`, with random numbers that a test can set or read.

It needs the rig. vLLM's kernels run unchanged in Triton's interpreter, where they look up the functions that they call
in their Python modules. So the two generators of random words can be replaced, and the arithmetic after them stays.
"""

import inspect
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
import triton.language as tl
import vllm.v1.worker.cpu.shm  # noqa: F401 (gives vLLM's buffers their CPU forms, before the sampler imports them)
from triton.language import random as triton_random
from triton.runtime import interpreter
from vllm.sampling_params import SamplingParams
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p_pytorch
from vllm.v1.worker.gpu.sample import gumbel, states
from vllm.v1.worker.gpu.sample.sampler import Sampler
from vllm.v1.worker.gpu.spec_decode import rejection_sampler_utils as kernels
from vllm.v1.worker.gpu.spec_decode.draft_logits import DraftLogitsCache
from vllm.v1.worker.gpu.spec_decode.rejection_sampler import RejectionSampler
from vllm.v1.worker.gpu.states import RequestState

from dspark.sampling.dyadic import pack_rows
from dspark_spark.drafting.proposals import RowTable
from dspark_spark.drafting.reply_reader import RoundProposals
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.proposer import Proposer
from tests.lab.fake_vllm import input_batch
from tests.plugin.sampler.cases import DEPTH
from tests.plugin.sampler.random_numbers import coin_of

CPU = torch.device("cpu")
ANCHOR_POSITION = 10
SUPPORT = 256


def prepare_interpreter():
    """Make the interpreter fast enough for thousands of launches, and give vLLM a top-k and top-p that run here."""
    patch_language = interpreter._patch_lang
    patched_modules = set()

    def patch_once(function):
        # Triton does this again for every call inside a kernel, which takes most of the time.
        if function.__module__ not in patched_modules:
            patched_modules.add(function.__module__)
            patch_language(function)
        return SimpleNamespace(restore=lambda: None)

    interpreter._patch_lang = patch_once
    # The kernel for GPUs needs all its programs to run at once, and the rig's compiled operators lack the one for CPUs.
    states.apply_top_k_top_p = apply_top_k_top_p_pytorch


def values_of(tensor):
    """Return the numpy array behind a tensor of the interpreter."""
    return tensor.handle.data


class Launch:
    """Stands in for a kernel, and keeps its last launch so that it can be repeated with other arguments."""

    def __init__(self, kernel):
        self.arguments = {}
        self._kernel = kernel
        self._grid = None

    def __getitem__(self, grid):
        def launch(*positional, num_warps=None, **named):
            self._grid = grid
            self.arguments = inspect.signature(self._kernel.fn).bind(*positional, **named).arguments
            self.run()

        return launch

    def run(self):
        self._kernel[self._grid](**self.arguments)


@dataclass
class Randomness:
    """The random numbers of a step, by the request's seed and the position of the token before the one in question.

    What is missing comes from vLLM's own generators, and is recorded. `coins` decide on acceptance. `noise` has a word
    for each token, from which vLLM makes the Gumbel noise for the round's last token. `log_weights` receives what that
    noise is added to.
    """

    vocab: int
    coins: dict = field(default_factory=dict)
    noise: dict = field(default_factory=dict)
    log_weights: dict = field(default_factory=dict)

    def __enter__(self):
        self._philox = triton_random.randint
        self._murmur = gumbel.murmur3_hash32
        self._argmax = gumbel.gumbel_noised_argmax
        self._given_noise = set(self.noise)
        triton_random.randint = self._coin
        gumbel.murmur3_hash32 = self._noise
        gumbel.gumbel_noised_argmax = self._draw
        return self

    def __exit__(self, *_):
        triton_random.randint = self._philox
        gumbel.murmur3_hash32 = self._murmur
        gumbel.gumbel_noised_argmax = self._argmax

    def _coin(self, seed, position, rounds):
        key = self._key(seed, position)
        if key in self.coins:
            return tl.full((), self.coins[key], tl.uint32)
        word = self._philox(seed, position, rounds)
        self.coins[key] = coin_of(values_of(word).item())
        return word

    def _noise(self, seed, position, tokens):
        key = self._key(seed, position)
        ids = values_of(tokens)
        if key in self._given_noise:
            words = tokens.to(tl.uint32)
            values_of(words)[:] = self.noise[key].take(ids, mode="clip")
            return words
        words = self._murmur(seed, position, tokens)
        recorded = self.noise.setdefault(key, np.zeros(self.vocab, np.uint32))
        recorded[ids[ids < self.vocab]] = values_of(words)[ids < self.vocab]
        return words

    def _draw(self, logits, tokens, mask, seed, position, *more, **named):
        recorded = self.log_weights.setdefault(self._key(seed, position), np.full(self.vocab, -np.inf))
        inside = values_of(mask)
        recorded[values_of(tokens)[inside]] = values_of(logits)[inside]
        return self._argmax(logits, tokens, mask, seed, position, *more, **named)

    @staticmethod
    def _key(seed, position):
        return values_of(seed).item(), values_of(position).item()


class ControlledSampler:
    """Holds each of `cases` as a running request of vLLM's. With `sends_q`, the plugin hands over q with the drafts."""

    def __init__(self, cases, *, sends_q):
        self.cases = cases
        self.vocab = cases[0].logits.shape[1]
        self.q = None
        self.rejection_launch = Launch(kernels._rejection_kernel)
        self._seeds = {}
        slot_count = len(cases) + 1
        self._requests = RequestState(slot_count, 64, 64, DEPTH, self.vocab, CPU)
        vllm_config = SimpleNamespace(speculative_config=None, reasoning_config=None)
        self._sampler = Sampler(vllm_config, slot_count, self.vocab, CPU, self._requests)
        speculative_config = SimpleNamespace(
            num_speculative_tokens=DEPTH,
            rejection_sample_method="standard",
            enable_adaptive_verification=False,
            fly_entropy_threshold=0.0,
            fly_entropy_top_k=1,
        )
        self._rejection_sampler = RejectionSampler(self._sampler, speculative_config, CPU)
        if sends_q:
            self.q = DraftLogitsCache(slot_count, DEPTH, self.vocab, dtype=torch.float32, fill=-np.inf, device=CPU)
        q_logits = self.q.values if sends_q else None
        self._proposer = Proposer(slot_count, DEPTH, CPU, lambda message: None, q_logits, SUPPORT)
        self._proposer.drafter = mock.create_autospec(BatchDrafter, instance=True)
        self._proposer.drafter.update_pause.return_value = False
        self._proposer.drafter.failed.side_effect = AssertionError("the plugin has failed")
        for case in cases:  # vLLM gives out the highest slot first, so slots and places in the batch differ
            self._requests.add_request(case.name, 1, [1], 0, 32)
        self._requests.apply_staged_writes()
        self.reseed(0)

    def reseed(self, number):
        """Give every request a seed of its own, which is another for each `number`."""
        for place, case in enumerate(self.cases):
            policy = case.policy
            seed = self._seeds[case.name] = number * len(self.cases) + place
            params = SamplingParams(temperature=policy.temperature, top_k=policy.top_k, top_p=policy.top_p, seed=seed)
            self._sampler.add_request(self._slot(case), params)
        self._sampler.apply_staged_writes()

    def key(self, case, index):
        """Return the key in `Randomness` of the numbers that decide on the round's token `index`."""
        return self._seeds[case.name], ANCHOR_POSITION + index

    def propose(self, proposals):
        """Pass a worker's proposal for each case through the plugin, and return the drafts that vLLM gets."""
        answers = RoundProposals()
        for case, proposal in zip(self.cases, proposals, strict=True):
            if proposal.tokens:
                answers.proposals[self._slot(case)] = proposal
        if self.q is not None:
            answers.tables = [as_on_the_wire(slot, proposal) for slot, proposal in answers.proposals.items()]
        self._proposer.drafter.step.return_value = answers
        batch = input_batch([(self._slot(case), ANCHOR_POSITION - 1, [1]) for case in self.cases])
        sampled = torch.ones(len(self.cases), dtype=torch.int32)
        rejected = torch.zeros_like(sampled)
        temperatures = self._sampler.sampling_states.temperature.gpu
        anchors = self._requests.last_sampled_tokens
        return self._proposer.propose(batch, (), sampled, rejected, anchors, temperatures).tolist()

    def verify(self, cases, drafts, randomness):
        """Run vLLM's sampler on one batch, and return the tokens that each case commits."""
        scheduled = [(self._slot(case), ANCHOR_POSITION, [1, *own]) for case, own in zip(cases, drafts, strict=True)]
        batch = input_batch(scheduled)
        lengths = torch.tensor([len(own) + 1 for own in drafts], dtype=torch.int32)
        batch.logits_indices = torch.arange(int(lengths.sum()))
        batch.cu_num_logits = batch.query_start_loc
        batch.cu_num_logits_np = batch.query_start_loc_np
        batch.expanded_idx_mapping = batch.idx_mapping.repeat_interleave(lengths)
        batch.expanded_local_pos = (batch.positions[batch.logits_indices] - ANCHOR_POSITION).int()
        batch.seq_lens = batch.seq_lens_cpu_upper_bound = ANCHOR_POSITION + lengths
        logits = torch.cat([case.logits[:length] for case, length in zip(cases, lengths, strict=True)])
        with randomness, mock.patch.object(kernels, "_rejection_kernel", self.rejection_launch):
            output = self._rejection_sampler(logits, batch, self.q)
        return [row[:count].tolist() for row, count in zip(output.sampled_token_ids, output.num_sampled, strict=True)]

    def count_accepted_again(self, drafts, randomness):
        """Repeat only the acceptance kernel of the last batch, which had one request, with other drafts and coins.

        The kernels before it read neither, and they take seconds for a real vocabulary.
        """
        arguments = self.rejection_launch.arguments
        arguments["draft_sampled_ptr"][1:] = torch.tensor(drafts)
        with randomness:
            self.rejection_launch.run()
        return arguments["rejected_steps_ptr"].item()

    def _slot(self, case):
        return self._requests.req_id_to_index[case.name]


def as_on_the_wire(slot, proposal):
    """Return a proposal's rows as a worker packs them: counts over 2^24 in fp32, padded with zeros."""
    drafts = len(proposal.tokens)
    ids = np.empty((drafts, SUPPORT), np.int32)
    q = np.empty((drafts, SUPPORT), np.float32)
    entries = np.empty(drafts, np.int32)
    pack_rows(proposal.rows, SUPPORT, ids, q, entries)
    return RowTable({slot: 0}, np.array(proposal.tokens, np.int32), entries, ids, q)
