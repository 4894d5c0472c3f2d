/* The 128-bit arithmetic of block verification (Sun et al., arXiv 2403.10444).
 *
 * Block verification is a form of rejection sampling that accepts a prefix of the drafts as a whole, instead of token
 * by token. dspark/sampling/block_verification.py has the algorithm and its proof, and is the reference and the
 * fallback for this file. Both use this notation for one token at one position:
 *
 * - a is its target probability in tickets, of which a distribution has N = 2**60.
 * - c is its draft probability in counts, of which a distribution has 2**24. One count equals K = 2**36 tickets.
 * - w is the weight of the drafts before it: they are accepted with the probability w / N.
 * - w' = min(N, floor(w a / (K c))) is the weight of that prefix with the token appended.
 *
 * The token must be emitted with the mass w a in total. Its "share" K c w' is the part that comes from being drafted
 * and accepted. The rest, w a - K c w', is its mass in the residual distribution, which is sampled after a rejection.
 *
 * The inputs are checked so that no value exceeds 2**120. If the compiler has no 128-bit integers, both functions of
 * block verification return REFUSED, and the caller (dspark/native/kernels.py) falls back to Python. */

#include "rows.h"

#define TOTAL_TICKETS ((int64_t)1 << 60)

#ifdef __SIZEOF_INT128__

typedef unsigned __int128 uint128;

/* Return a token's share K c w', where w is `weight`, a is `ticket` and c is `count`. */
static inline uint128 compute_share(uint64_t weight, uint64_t ticket, uint64_t count)
{
    const uint128 target_mass = (uint128)weight * ticket;
    const uint64_t draft_tickets = count << 36;
    const uint128 max_share = (uint128)draft_tickets << 60;
    return target_mass >= max_share ? max_share : target_mass / draft_tickets * draft_tickets;
}

static void store_uint128(uint128 value, uint64_t *words)
{
    words[0] = (uint64_t)value;
    words[1] = (uint64_t)(value >> 64);
}

static uint128 load_uint128(uint64_t low, uint64_t high) { return (uint128)high << 64 | low; }

#endif

MULTIVERSIONED static uint64_t sum_tickets(const int64_t *tickets, int64_t length)
{
    uint64_t sum = 0;
    for (int64_t i = 0; i < length; i++)
        sum += (uint64_t)tickets[i];
    return sum;
}

/* Return the sum of the values. It wraps around on overflow, as numpy's does. */
EXPORT int64_t dspark_total(const int64_t *values, int64_t length) { return (int64_t)sum_tickets(values, length); }

/* Compute the share of each token of a draft distribution, and the sum of those shares.
 *
 * tickets[vocab_size] is the target distribution. ids[entries] and counts[entries] are the draft distribution. The
 * output shares[entries + 1][2] ends with the sum, and holds each value as two 64-bit words, the low one first.
 *
 * Returns 0, or REFUSED if the ids do not ascend, or if an id, a count, the weight or the tickets are out of range. */
EXPORT int64_t dspark_block_shares(const int64_t *tickets, int64_t vocab_size, const int32_t *ids,
                                   const int64_t *counts, int64_t entries, int64_t weight, uint64_t *shares)
{
#ifdef __SIZEOF_INT128__
    uint128 sum = 0;
    int64_t previous_id = -1;
    int64_t remaining = TOTAL_TICKETS;
    if (weight < 0 || weight > TOTAL_TICKETS)
        return REFUSED;
    for (int64_t i = 0; i < entries; i++) {
        const int64_t id = ids[i];
        const int64_t count = counts[i];
        if (id <= previous_id || id >= vocab_size || count < 1 || count > TOTAL_COUNTS)
            return REFUSED;
        if (tickets[id] < 0 || tickets[id] > remaining)
            return REFUSED;
        const uint128 share = compute_share((uint64_t)weight, (uint64_t)tickets[id], (uint64_t)count);
        store_uint128(share, shares + 2 * i);
        sum += share;
        remaining -= tickets[id];
        previous_id = id;
    }
    store_uint128(sum, shares + 2 * entries);
    return 0;
#else
    (void)tickets, (void)vocab_size, (void)ids, (void)counts, (void)entries, (void)weight, (void)shares;
    return REFUSED;
#endif
}

/* Sample the residual distribution: return the first token whose cumulative mass w a - K c w' exceeds `uniform`.
 *
 * `uniform` is a 128-bit random number in two words. `shares` is the output of dspark_block_shares() for the same
 * arguments. Returns REFUSED if the ids do not ascend within the vocabulary, or if the total mass is too small. */
EXPORT int64_t dspark_block_token(const int64_t *tickets, int64_t vocab_size, const int32_t *ids, int64_t entries,
                                  int64_t weight, const uint64_t *shares, const uint64_t *uniform)
{
#ifdef __SIZEOF_INT128__
    uint128 remaining = load_uint128(uniform[0], uniform[1]);
    /* Skip whole ranges of token ids with a vectorised sum. Each range ends with a token of the draft distribution, or
     * at the end of the vocabulary, so only its last token can have a share. */
    for (int64_t i = 0, first = 0; i <= entries; i++) {
        const int64_t stop = i < entries ? (int64_t)ids[i] + 1 : vocab_size;
        if (stop < first + (i < entries) || stop > vocab_size)
            return REFUSED;
        const uint128 share = i < entries ? load_uint128(shares[2 * i], shares[2 * i + 1]) : 0;
        const uint128 mass = (uint128)weight * sum_tickets(tickets + first, stop - first) - share;
        if (mass > remaining) { /* The token is in this range, so go through it token by token. */
            for (uint128 token_mass;
                 first < stop - 1 && (token_mass = (uint128)weight * (uint64_t)tickets[first]) <= remaining; first++)
                remaining -= token_mass;
            return first;
        }
        remaining -= mass;
        first = stop;
    }
#else
    (void)tickets, (void)vocab_size, (void)ids, (void)entries, (void)weight, (void)shares, (void)uniform;
#endif
    return REFUSED;
}
