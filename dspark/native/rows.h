/* Shared declarations of the sampling library `_rows`, which Python calls through ctypes.
 *
 * Terms:
 *
 * - A "row" is the distribution of the next token at one position. It is held in integers, so that rejection sampling
 *   is exact and gives the same result on every machine.
 * - A draft distribution q is in "counts", which sum to 2**24. It is sparse (token ids with their counts) or dense.
 * - A target distribution p is in "tickets", which sum to 2**60.
 * - The "anchor" is a request's last committed token. A "chain" is the anchor followed by the draft tokens so far, and
 *   "depth" is the number of draft tokens to propose.
 * - A "forced token" is drafted with probability 1, without logits. This lets an n-gram match propose a token outside
 *   the drafter's reduced vocabulary. The target verifies it like any other draft.
 *
 * Conventions:
 *
 * - A function that cannot handle its input returns REFUSED, and its outputs are then undefined. Python falls back to
 *   the reference code, which computes the result or raises the error. So there is one set of error messages.
 * - No function allocates memory or keeps state. The caller passes outputs and scratch memory of the documented sizes.
 *   Stack use is below 64 KiB.
 * - Every float operation is rounded once, and no sum is reordered: the build has -ffp-contract=off and no -ffast-math.
 *   So all instruction sets give bit-identical results. */
#ifndef DSPARK_ROWS_H
#define DSPARK_ROWS_H

#include <stdint.h>
#include <string.h>

#define EXPORT __attribute__((visibility("default")))

/* A MULTIVERSIONED function is compiled for AVX-512, AVX2 and baseline x86-64. The best version that the CPU supports
 * is chosen by glibc's ifunc, or on Windows at each call. */
#if defined(__x86_64__) && !defined(DSPARK_NO_CLONES) && (defined(__GLIBC__) || (defined(_WIN32) && defined(__clang__)))
#define HAS_TARGET_CLONES
/* clang cannot export such a function, so it must be static, with an exported wrapper if needed. */
#define MULTIVERSIONED __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define MULTIVERSIONED
#endif

enum {
    REFUSED = -1,
    TILE_SIZE = 256 /* elements that successive vectorised loops process together, so that they stay in the L1 cache */
};

/* Store the softmax of finite logits at a temperature > 0 in `weights`, exactly as sampling/apportionment.py does. */
void softmax64(const float *logits, int64_t length, double temperature, double *weights);

/* Sample an index from counts[length] for draft number `row` of a chain, or return REFUSED if they sum to too little.
 *
 * philox_inputs[6] holds the random generator's four counter words and two key words for the chain's first draft. Word
 * 1 is the token's position. */
int64_t sample_draft_index(const int64_t *counts, int64_t length, const uint32_t *philox_inputs, uint32_t row);

/* The interface through which chain.c asks a drafter for its next prediction. An implementation embeds this structure
 * as its first member. */
typedef struct DraftSource {
    /* Predict the token after the `length` tokens of `chain`, and set the fields below. Returns a forced token, or -1
     * if the token is to be sampled from `logits`. */
    int64_t (*predict)(struct DraftSource *, const int64_t *chain, int64_t length);
    const float *logits;
    double confidence_logit; /* the log-odds that the target accepts the draft, or NaN if the prediction failed */
} DraftSource;

/* chain.c calls these functions. phrases.c and rows.c define and document them. */
struct Phrases;
int64_t phrases_vocab_size(const struct Phrases *phrases);
EXPORT int64_t dspark_phrase_rescore(struct Phrases *phrases, float *logits, const int64_t *text, int64_t length,
                                     const int64_t *chain, int64_t chain_length, double head_logit, int64_t is_sampled,
                                     double margin);
EXPORT int64_t dspark_sparse_row(const float *logits, int64_t length, double temperature, int64_t k, uint64_t *scratch,
                                 int64_t capacity, int32_t *indices, int64_t *counts, const int32_t *ids);

#define TOTAL_COUNTS (1 << 24)
#define ORDERED_MINUS_INF (-0x7F800001)
#define ORDERED_INF 0x7F800000

/* Map a float to an integer with the same order, so that comparisons vectorise without -ffast-math.
 *
 * A NaN maps above ORDERED_INF or below ORDERED_MINUS_INF. Adding 0.0 turns -0.0 into 0.0, so both zeros are equal. */
static inline int32_t ordered_bits(float value)
{
    int32_t bits;
    value += 0.0f;
    memcpy(&bits, &value, sizeof bits);
    return bits ^ (bits >> 31 & 0x7FFFFFFF);
}

#endif
