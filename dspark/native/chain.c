/* The drafting loop of one request in C, which avoids a return to Python for every draft token.
 *
 * dspark_chain() is the sampling loop, and mirrors Python's `ChainSampler`. dspark_block_predict() supplies it with the
 * logits of a DSpark drafter, and mirrors `BlockDrafter`. Those classes are the reference and the fallback.
 *
 * As in Python, the drafter never sees a random number, and a position's confidence is fixed before its token is
 * sampled. The verifier may drop drafts of low confidence, which is unbiased only if a confidence does not depend on
 * its token.
 *
 * The *anchor* is a request's last committed token. A *chain* is the anchor followed by the draft tokens so far. A
 * *forced token* is drafted with probability 1. REFUSED makes the caller fall back to Python.
 */

#include <math.h>

#include "rows.h"
#include "step/scalar_math.h"

/* --- the sampler: dspark/sampling/chain_draws.py ---------------------------------------------------------- */

typedef struct {
    const int32_t *draft_ids; /* [draft_vocab_size]: the target's token id of each logit */
    uint64_t *scratch;        /* [3][draft_vocab_size] */
    int64_t *chain;           /* [1 + depth]: the caller sets the anchor, and the drafts are written after it */
    int64_t *entries;         /* output [depth]: the number of tokens in each draft distribution */
    int64_t *confidences;     /* output [depth]: the estimated acceptance probabilities, in units of 2**-24 */
    int64_t draft_vocab_size;
} Sampler;

/* Sample `depth` draft tokens one after the other, each by top-k sampling at a temperature > 0.
 *
 * The outputs ids[depth][top_k] and counts[depth][top_k] are the draft distributions, as integers that sum to 2**24,
 * padded with zeros. `philox_inputs` is the random generator's counter and key. Returns 0 or REFUSED. */
EXPORT int64_t dspark_chain(const Sampler *sampler, DraftSource *source, int64_t depth, double temperature,
                            int64_t top_k, const uint32_t *philox_inputs, int32_t *ids, int64_t *counts)
{
    /* The position of the last draft must fit its 32-bit word of the random generator's counter. */
    if (philox_inputs[1] + depth - 1 > UINT32_MAX)
        return REFUSED;
    for (uint32_t i = 0; i < depth; i++, ids += top_k, counts += top_k) {
        const int64_t forced_token = source->predict(source, sampler->chain, i + 1);
        if (isnan(source->confidence_logit))
            return REFUSED;
        int64_t entries = 1;
        if (forced_token >= 0) {
            ids[0] = (int32_t)forced_token;
            counts[0] = TOTAL_COUNTS;
        } else {
            entries = dspark_sparse_row(source->logits, sampler->draft_vocab_size, temperature, top_k, sampler->scratch,
                                        sampler->draft_vocab_size, ids, counts, sampler->draft_ids);
        }
        if (entries < 1)
            return REFUSED;
        for (int64_t j = entries; j < top_k; j++) {
            ids[j] = 0;
            counts[j] = 0;
        }
        sampler->entries[i] = entries;
        sampler->confidences[i] = llrint(TOTAL_COUNTS * portable_sigmoid(source->confidence_logit));
        sampler->chain[i + 1] = ids[sample_draft_index(counts, entries, philox_inputs, i)];
    }
    return 0;
}

/* --- a block drafter: dspark/drafters/blocks/draft_source.py ---------------------------------------------- */

/* The two small heads of a DSpark drafter that depend on the previous token.
 *
 * The Markov head adds a low-rank bigram bias to the logits: logits = base_logits + W2 * W1[previous]. The confidence
 * head is a linear layer that predicts whether the draft will be accepted. */
typedef struct {
    /* This points to dspark_step_markov(), which is in the other shared library. */
    size_t (*markov)(int instructions, const void *table, int64_t previous, const float *base_logits, void *matmul,
                     int threads);
    const void *table; /* W1 */
    void *matmul;      /* the prepared matmul with W2, which has its scratch memory and writes `logits` */
    float *logits;     /* [padded_vocab_size] */
    const double *confidence_weights; /* [hidden_size] */
    const float *confidence_biases;   /* one for each previous token, by the target's id */
    int64_t instructions;             /* the instruction set whose kernels are used */
    int64_t threads, hidden_size, padded_vocab_size;
} Heads;

/* A DraftSource over a block: the outputs of one forward pass of the drafter for all draft positions of a request. */
typedef struct {
    DraftSource source;
    Heads heads;
    struct Phrases *phrases;              /* the n-gram rescorer (phrases.c), which adjusts the logits */
    const float *phrase_confidence_logit; /* where `phrases` stores its confidence */
    const float *base_logits;             /* [depth][padded_vocab_size] */
    const float *hidden;                  /* [depth][hidden_size] */
    /* The remaining fields are passed on to dspark_phrase_rescore(). */
    const int64_t *text;
    int64_t text_length, is_sampled;
    double margin;
} BlockDraftSource;

/* Implement DraftSource.predict: apply both heads at the chain's next position, and then rescore with n-grams. */
EXPORT int64_t dspark_block_predict(DraftSource *source, const int64_t *chain, int64_t length)
{
    const BlockDraftSource *drafter = (const BlockDraftSource *)source;
    const Heads *heads = &drafter->heads;
    const int64_t row = length - 1;
    const int64_t previous = chain[row];
    if (previous < 0 || previous >= phrases_vocab_size(drafter->phrases)) {
        source->confidence_logit = NAN;
        return -1;
    }
    double head_logit = 0;
    for (int64_t i = 0; i < heads->hidden_size; i++)
        head_logit += drafter->hidden[row * heads->hidden_size + i] * heads->confidence_weights[i];
    heads->markov((int)heads->instructions, heads->table, previous,
                  drafter->base_logits + row * heads->padded_vocab_size, heads->matmul, (int)heads->threads);
    const int64_t forced_token =
        dspark_phrase_rescore(drafter->phrases, heads->logits, drafter->text, drafter->text_length, chain, length,
                              head_logit + heads->confidence_biases[previous], drafter->is_sampled, drafter->margin);
    source->logits = heads->logits;
    source->confidence_logit = *drafter->phrase_confidence_logit;
    return forced_token;
}
