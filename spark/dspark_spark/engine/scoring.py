"""The logprobs of a step, for the requests that ask: of the tokens that it is about to commit, and of prompts."""

import numpy as np

from dspark.models.segments import Logits
from dspark.sampling.logprobs import LogprobReader, TokenLogprob
from dspark.sampling.processors import LogitsError
from dspark_spark.engine.batch import width
from dspark_spark.engine.device_rows import DeviceRows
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
            drafts = outcome.proposal.tokens[: outcome.accepted] if outcome.proposal else []
            try:
                tokens = [*drafts, outcome.token]
                outcome.logprobs = _read(reader, logits, row, tokens, params.logprobs, params.logprob_token_ids)
            except LogitsError as error:
                outcome.error = error
        row += width(decoding[index][1]) if index < len(decoding) else 1
    for sequence, rows in step.batch.scored() if step.batch.prefilling else ():
        start = sequence.computed
        top = sequence.request.params.prompt_logprobs or 0
        following = list(sequence.request.prompt_ids[start + 1 : start + 1 + len(rows)])
        try:
            sequence.prompt_logprobs[start:] = _read(reader, logits, row, following, top)
        except LogitsError as error:
            step.outcomes = [outcome for outcome in step.outcomes if outcome.sequence is not sequence]
            step.outcomes.append(PendingCommit(sequence, None, None, error=error))
        row += len(rows)


def _read(
    reader: LogprobReader, logits: Logits, first: int, tokens: list[int], top: int, named: tuple[int, ...] = ()
) -> tuple[TokenLogprob, ...]:
    part = logits[first : first + len(tokens)]
    if isinstance(part, DeviceRows) and not named:  # a named token may lie outside a row's head
        return part.logprobs(reader, tokens, top)
    rows = np.asarray(part)  # split over ranks, they are fetched here
    return tuple(reader.read(row, token, top, named) for row, token in zip(rows, tokens, strict=True))
