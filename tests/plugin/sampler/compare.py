"""Run in the rig: prints, as JSON, how far vLLM's rejection sampler is from `dspark.sampling.verify`.

No distribution is estimated from samples. A draft's probability of acceptance is the share of coins that accept it,
whose boundary a bisection finds. The last token of a round is the argmax of log weights plus Gumbel noise, so its
distribution is the softmax of those weights. They are read where the noise is added, and chosen noise confirms them.
Together these give the distribution of the token at each position, whose total variation from the oracle's p is exact
up to the bisection's resolution of 2^-24.
"""

import json
import math
import random
import sys
from bisect import bisect_left
from contextlib import contextmanager, nullcontext
from unittest import mock

import numpy as np
import torch

from dspark.sampling.apportionment import softmax64
from dspark.sampling.dyadic import draw
from dspark.sampling.row import MASS
from dspark.sampling.tickets import TOTAL, residual
from dspark.sampling.verify import verify_greedy
from dspark_spark.drafting.proposals import Proposal
from dspark_vllm.proposer import SparseLogits
from tests.plugin.sampler import cases
from tests.plugin.sampler.cases import DEPTH
from tests.plugin.sampler.controlled import ControlledSampler, Launch, Randomness, kernels, prepare_interpreter
from tests.plugin.sampler.random_numbers import COINS, NOISE_WORDS, exact_round, noise_word, verify_with_coins
from tests.support.processed_logits import process

WHOLE_ROUNDS = 8


def rounding_limit(case):
    """Return four to eight steps of fp32 at the largest number that the kernels add: a scaled logit, or ln 2^24."""
    return 2.0**-21 * max(case.logits.max().item() / case.policy.temperature, math.log(MASS))


def oracle_boundary(case, prefix, token):
    """Return the lowest coin with which the oracle rejects `token` after the accepted drafts `prefix`."""

    def rejects(coin):
        coins = [0] * len(prefix) + [coin]
        return verify_with_coins(case.tickets, case.rows, [*prefix, token], coins).accepted == len(prefix)

    return bisect_left(range(COINS), True, key=rejects)


def find_boundary(accepts, guess):
    """Return the lowest coin that `accepts` refuses, as finely as fp32 tells coins apart. Only speed needs `guess`."""

    def is_below(coin):
        return coin < 0 or (coin < COINS and accepts(coin))

    resolution = max(1, guess >> 24)
    reach = 16 * resolution
    while not is_below(guess - reach) or is_below(guess + reach):
        reach *= 8
    candidates = range(guess - reach + resolution, guess + reach, resolution)
    place = bisect_left(candidates, True, key=lambda coin: not is_below(coin))
    return min(max(candidates.start + place * resolution, 0), COINS)


def with_coin(sampler, case, index, coin):
    """Return numbers that accept the drafts before `index`, give that one `coin`, and make all noise equal."""
    coins = {sampler.key(case, other): coin if other == index else 0 for other in range(DEPTH)}
    noise = {sampler.key(case, other): np.full(sampler.vocab, NOISE_WORDS // 2) for other in range(DEPTH + 1)}
    return Randomness(sampler.vocab, coins, noise)


def acceptance_of(sampler, case, prefix):
    """Return vLLM's and the oracle's probability of acceptance for each token of the row after `prefix`."""
    index = len(prefix)
    tokens = case.rows[index].ids.tolist()
    randomness = with_coin(sampler, case, index, COINS - 1)
    sampler.verify([case], [[*prefix, tokens[0]]], randomness)
    measured = []
    exact = []
    for token in tokens:

        def accepts(coin, token=token):
            randomness.coins[sampler.key(case, index)] = coin
            return sampler.count_accepted_again([*prefix, token], randomness) > index

        exact.append(oracle_boundary(case, prefix, token))
        measured.append(find_boundary(accepts, exact[-1]))
    return np.array(measured) / COINS, np.array(exact) / COINS


def last_token_distribution(sampler, case, drafts, index):
    """Return the distribution of the round's last token, if vLLM rejects draft `index` or has no such draft."""
    key = sampler.key(case, index)
    randomness = with_coin(sampler, case, index, COINS - 1)
    (committed,) = sampler.verify([case], [drafts], randomness)
    assert committed[:-1] == drafts[:index], case.name
    log_weights = randomness.log_weights[key]
    if log_weights.max() == -np.inf:  # an empty residual: whatever the noise, the argmax finds the same token
        return np.bincount(committed[-1:], minlength=sampler.vocab).astype(float)

    # An unlikely rival must overtake the favourite just where its noise makes up for the difference in weight.
    favourite = int(log_weights.argmax())
    assert committed[-1] == favourite or log_weights[committed[-1]] == log_weights[favourite], case.name
    gaps = log_weights[favourite] - log_weights
    rival = int(np.where(gaps < 7, gaps, -1).argmax())
    for sign, winner in ((1, rival), (-1, favourite)):
        randomness.noise[key][favourite] = noise_word(1)
        randomness.noise[key][rival] = noise_word(1 + gaps[rival] + sign * rounding_limit(case))
        assert sampler.verify([case], [drafts], randomness)[0][-1] == winner, case.name
    return softmax64(log_weights)


def total_variation(first, second):
    return np.abs(first - second).sum() / 2


def measure_position(sampler, case, prefix):
    """Return the deviations at the position after `prefix`, and a draft that is accepted there, if there is one."""
    index = len(prefix)
    row = case.rows[index]
    q = row.counts / MASS
    p = case.tickets[index] / TOTAL
    measured, exact = acceptance_of(sampler, case, prefix)
    emitted = np.zeros(sampler.vocab)
    emitted[row.ids] = q * measured
    rejection = (q * (1 - measured)).sum()
    residual_error = 0.0
    if rejection > 0:
        correction = last_token_distribution(sampler, case, [*prefix, int(row.ids[measured.argmin()])], index)
        emitted += rejection * correction
        masses = residual(case.tickets[index], row)
        # Where p and q nearly agree, the residual is all rounding, but then it is hardly ever drawn from.
        residual_error = rejection * total_variation(correction, masses / max(masses.sum(), 1))
    deviations = {
        "acceptance": np.abs(measured - exact).max(),
        "residual": residual_error,
        "total_variation": total_variation(emitted, p),
        "forbidden": emitted[process(case.logits[index].float().numpy(), case.policy) == -np.inf].sum(),
    }
    surest = np.minimum(measured, exact)
    return deviations, int(row.ids[surest.argmax()]) if surest.max() > 0 else None


def measure(sampler, case):
    """Return a case's largest deviations over its positions, each a probability, with the limit for them."""
    prefix = []
    positions = []
    while len(prefix) < DEPTH:
        deviations, accepted = measure_position(sampler, case, prefix)
        positions.append(deviations)
        if accepted is None:
            break
        prefix.append(accepted)
    largest = {name: np.max([position[name] for position in positions]) for name in positions[0]}
    bonus = last_token_distribution(sampler, case, prefix, len(prefix))
    largest["bonus"] = total_variation(bonus, case.tickets[len(prefix)] / TOTAL)
    return {"deviations": largest, "limit": rounding_limit(case), "positions": len(positions)}


def drawn(rows, rng):
    return Proposal([draw(row, rng.randrange(MASS)) for row in rows], rows)


def start(requests, *, sends_q=True):
    """Return a sampler in its second round, so that the plugin has had to replace other rows."""
    sampler = ControlledSampler(requests, sends_q=sends_q)
    rng = random.Random(0)
    sampler.propose([drawn(case.rows[::-1], rng) for case in requests])
    sampler.propose([drawn(case.worker_rows, rng) for case in requests])
    return sampler


def oracle_round(sampler, case, drafts, randomness):
    """Return the tokens that the oracle commits with the random numbers that vLLM has used."""
    if case.policy.temperature == 0:
        verdict = verify_greedy([int(row.argmax()) for row in case.tickets], drafts)
        return [*drafts[: verdict.accepted], verdict.token]
    keys = [sampler.key(case, index) for index in range(DEPTH + 1)]
    coins = [randomness.coins.get(key, 0) for key in keys]
    noise = [randomness.noise.get(key, 0) for key in keys]
    return exact_round(case.tickets, case.rows, drafts, coins, noise)


def compare_whole_rounds(sampler):
    """Verify all cases in one batch with vLLM's own generators. Return vLLM's tokens and the oracle's for each."""
    rng = random.Random(1)
    rounds = []
    for number in range(WHOLE_ROUNDS):
        sampler.reseed(number)
        drafts = sampler.propose([drawn(case.worker_rows, rng) for case in sampler.cases])
        randomness = Randomness(sampler.vocab)
        committed = sampler.verify(sampler.cases, drafts, randomness)
        for case, own, tokens in zip(sampler.cases, drafts, committed, strict=True):
            rounds.append({"case": case.name, "vllm": tokens, "oracle": oracle_round(sampler, case, own, randomness)})
    return rounds


def handing_over(change):
    """Return a patch with which the plugin writes q as `change(q, temperatures)` gives them."""
    replace = SparseLogits.replace

    def changed(self, slots, ids, q, temperatures):
        replace(self, slots, ids, *change(q, temperatures))

    return mock.patch.object(SparseLogits, "replace", changed)


@contextmanager
def p_in_place_of_the_residual():
    class WithoutQ(Launch):
        def run(self):
            self.arguments["draft_logits_ptr"] = torch.full_like(self.arguments["draft_logits_ptr"], -np.inf)
            super().run()

    with mock.patch.object(kernels, "_resample_kernel", WithoutQ(kernels._resample_kernel)):
        yield


MISTAKES = {
    "none": nullcontext(),
    "q at temperature 1": handing_over(lambda q, temperatures: (q, torch.ones_like(temperatures))),
    "q at a temperature that is 0.1 % off": handing_over(lambda q, temperatures: (q, temperatures * 1.001)),
    "q rounded to bf16": handing_over(lambda q, temperatures: (q.bfloat16().float(), temperatures)),
    "q of the next position": handing_over(lambda q, temperatures: (q.roll(-1, 1), temperatures)),
    "q of the last round left in place": mock.patch.object(torch.Tensor, "index_fill_"),
    "p in place of the residual": p_in_place_of_the_residual(),
}


def measure_mistakes():
    case = cases.drafted("planted", cases.target_logits(), support=6, temperature=0.7)
    found = {}
    for name, mistake in MISTAKES.items():
        with mistake:
            deviations, _ = measure_position(start([case]), case, [])
        found[name] = {"deviations": deviations, "limit": rounding_limit(case)}
    return found


def compare_all():
    results = {"cases": {}, "rounds": [], "mistakes": measure_mistakes()}
    for sampler in (start(cases.with_q()), start(cases.tokens_only(), sends_q=False), start(cases.real_size())):
        for case in sampler.cases:
            if case.policy.temperature > 0:
                print(f"measuring {case.name}", file=sys.stderr)
                results["cases"][case.name] = measure(sampler, case)
        if sampler.vocab == cases.SMALL_VOCAB:
            results["rounds"] += compare_whole_rounds(sampler)
    return results


if __name__ == "__main__":
    np.seterr(all="ignore")  # the kernels compute with -inf, and mask the results afterwards
    prepare_interpreter()
    print(json.dumps(compare_all()))
