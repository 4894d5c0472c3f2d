"""Computes the logprobs that requests ask for: of the tokens that a step is about to commit, and of prompts.

*Raw* logprobs are of the target's logits as they are. *Processed* ones are of the distribution that is sampled, after
the request's *edits* (penalties, biases, bans and grammar mask), its temperature and its truncation. A prompt's tokens
are not sampled, so their logprobs are always raw.
"""

import numpy as np

from dspark.models.segments import Logits
from dspark.sampling.logit_edits import BlockStates
from dspark.sampling.logprobs import LogprobReader, TokenLogprob
from dspark.sampling.processors import LogitsError, process_logits
from dspark_spark.engine.batch import count_decode_rows
from dspark_spark.engine.device_rows import DeviceRows
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.step import EngineStep, PendingCommit


def score(step: EngineStep, reader: LogprobReader) -> None:
    """Read the requested logprobs, once the outcomes are known. Logits that are not finite fail their request."""
    assert step.result is not None
    logits = step.result.logits
    decoding = step.batch.decoding
    row = 0
    for index, outcome in enumerate(step.outcomes):
        params = outcome.sequence.request.params
        if params.logprobs is not None and outcome.error is None:
            tokens = list_committed_tokens(outcome)
            try:
                if needs_processing(outcome.sequence):
                    token_logits = np.asarray(logits[row : row + len(tokens)])
                    outcome.logprobs = read_processed_logprobs(reader, outcome.sequence, token_logits, tokens)
                else:
                    outcome.logprobs = _read_logprobs(
                        reader, logits, row, tokens, params.logprobs, params.logprob_token_ids
                    )
            except LogitsError as error:
                outcome.error = error
        # The outcomes of the decoding requests come first. Each further outcome ends a prefill, and has one row.
        row += count_decode_rows(decoding[index][1]) if index < len(decoding) else 1
    if not step.batch.prefilling:
        return
    for sequence, rows in step.batch.scored():
        start = sequence.computed
        top_count = sequence.request.params.prompt_logprobs or 0
        next_tokens = list(sequence.request.prompt_ids[start + 1 : start + 1 + len(rows)])
        try:
            sequence.prompt_logprobs[start:] = _read_logprobs(reader, logits, row, next_tokens, top_count)
        except LogitsError as error:
            step.fail_request(sequence, error)
        row += len(rows)


def list_committed_tokens(outcome: PendingCommit) -> list[int]:
    """Return the accepted drafts and the token after them. Each has one row of logits."""
    drafts = outcome.proposal.tokens[: outcome.accepted] if outcome.proposal else []
    return [*drafts, outcome.token]


def needs_processing(sequence: Sequence) -> bool:
    """Return whether a request wants processed logprobs that can differ from the raw ones.

    All others get the raw ones, bit for bit, which equal those of scoring the answer as a prompt.
    """
    return sequence.request.params.processes_logprobs and (sequence.edits is not None or sequence.policy.changes_logits)


def read_processed_logprobs(
    reader: LogprobReader, sequence: Sequence, logits: Logits, tokens: list[int]
) -> tuple[TokenLogprob, ...]:
    """Return the processed logprobs of the `tokens` that are about to be committed. Raises LogitsError."""
    params = sequence.request.params
    states = BlockStates(sequence.edit_state(), tokens)
    logprobs = []
    for index, token in enumerate(tokens):
        processed = process_logits(logits[index], sequence.policy, states.at(index))
        logprobs.append(reader.read(processed, token, params.logprobs or 0, params.logprob_token_ids))
    return tuple(logprobs)


def _read_logprobs(
    reader: LogprobReader, logits: Logits, first_row: int, tokens: list[int], top_count: int, ids: tuple[int, ...] = ()
) -> tuple[TokenLogprob, ...]:
    """Return the logprob of each token, with those of the given `ids`, or else of the `top_count` likeliest tokens."""
    token_logits = logits[first_row : first_row + len(tokens)]
    if isinstance(token_logits, DeviceRows) and not ids:  # the GPU sends only top-k logits, which may lack the `ids`
        return token_logits.logprobs(reader, tokens, top_count)
    rows = np.asarray(token_logits)  # this fetches logits that are on a GPU or on other ranks
    return tuple(reader.read(row, token, top_count, ids) for row, token in zip(rows, tokens, strict=True))
