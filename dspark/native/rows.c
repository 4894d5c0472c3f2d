/* Kernels for draft distributions: top-k, rounding to integer counts, validation and sampling.
 *
 * A *row* is the distribution of one token, and its *counts* are integer probabilities that sum to 2**24. A drafter
 * turns its logits into such a row, samples a token from it, and sends both to the verifier. The verifier validates the
 * row, and may repeat the sampling to check the token.
 *
 * Every function is bit-identical to the numpy code in apportionment.py, dyadic.py or dense.py of dspark/sampling/,
 * in one or two passes over the vocabulary instead of many. Its time is linear in the input for any values.
 *
 * A float from a peer is untrusted. It is read once, and its bits are checked before it is converted. So no
 * conversion can overflow, and a thread that flushes subnormals to zero still refuses them.
 *
 * The callers are dspark/native/kernels.py and chain.c. After REFUSED, Python falls back to numpy. A MULTIVERSIONED
 * function is compiled for several instruction sets, and ordered_bits() maps floats to integers in the same order.
 */

#include "rows.h"

/* The ABI version. Raise it with every change of an exported function, so that Python refuses a stale build. */
#define INTERFACE 13

enum {
    GROUP_SIZE = 32,      /* the first pass of top-k takes the maximum of each group of this many values */
    MAX_SHORT_ROW = 1024, /* a longer row is narrowed down with a histogram before its remainders are ranked */
    BUCKETS = 1024,       /* that histogram's equal divisions of [0, 1) */
    HISTOGRAMS = 4        /* interleaved copies of it, so that successive increments of one bucket do not stall */
};

EXPORT int64_t dspark_rows_interface(void) { return INTERFACE; }

/* --- selection ------------------------------------------------------------------------------------------ */

/* Return a mask of the bits that are not the same in all keys. */
MULTIVERSIONED static uint64_t differing_bits(const uint64_t *keys, int64_t length)
{
    uint64_t bits = 0;
    for (int64_t i = 1; i < length; i++)
        bits |= keys[i] ^ keys[0];
    return bits;
}

/* Return the k-th largest key, for 1 <= *k <= length, by radix selection from the highest byte that differs.
 *
 * This overwrites `keys`. Afterwards, *k says how many keys that equal the result belong to the k largest. */
static uint64_t radix_select(uint64_t *keys, int64_t length, int64_t *k)
{
    for (;;) {
        const uint64_t bits = differing_bits(keys, length);
        if (bits == 0)
            return keys[0];
        const int shift = (63 - __builtin_clzll(bits)) & ~7;
        int64_t bins[256] = {0};
        int digit = 255;
        int64_t kept = 0;
        for (int64_t i = 0; i < length; i++)
            bins[(keys[i] >> shift) & 255]++;
        while (bins[digit] < *k)
            *k -= bins[digit--];
        for (int64_t i = 0; i < length; i++) { /* no branch: it could not be predicted */
            const uint64_t key = keys[kept] = keys[i];
            kept += (int)((key >> shift) & 255) == digit;
        }
        length = kept;
    }
}

/* --- top-k ---------------------------------------------------------------------------------------------- */

/* Pack a value's ordered_bits() and its index into a sort key. Of equal values, the lower index gets the larger key. */
static inline uint64_t make_key(int32_t ordered, int64_t index)
{
    return (uint64_t)((uint32_t)ordered ^ 0x80000000u) << 32 | (uint32_t)~(uint32_t)index;
}

static inline int32_t key_value(uint64_t key) { return (int32_t)((uint32_t)(key >> 32) ^ 0x80000000u); }

static inline int64_t key_index(uint64_t key) { return (int64_t)(uint32_t)~(uint32_t)key; }

/* Store the key of each complete group's maximum. Returns 0, or REFUSED if any value is NaN. */
MULTIVERSIONED static int64_t find_group_maxima(const float *values, int64_t length, uint64_t *group_maxima)
{
    int has_nan = 0;
    for (int64_t group = 0; group < length / GROUP_SIZE; group++) {
        int32_t maximum = INT32_MIN;
        for (int j = 0; j < GROUP_SIZE; j++) {
            const int32_t ordered = ordered_bits(values[group * GROUP_SIZE + j]);
            has_nan |= (ordered > ORDERED_INF) | (ordered < ORDERED_MINUS_INF);
            maximum = ordered > maximum ? ordered : maximum;
        }
        group_maxima[group] = make_key(maximum, group);
    }
    for (int64_t i = length - length % GROUP_SIZE; i < length; i++)
        has_nan |= values[i] != values[i];
    return has_nan ? REFUSED : 0;
}

/* The values that may belong to the top k. */
typedef struct {
    uint64_t *keys;
    int64_t count;
    int64_t ties; /* how many of them equal the threshold */
} Candidates;

/* Return a bit mask of the values in one group that are at least the threshold. */
MULTIVERSIONED static uint32_t threshold_mask(const float *values, int32_t threshold)
{
    uint32_t bits = 0;
    for (uint32_t j = 0; j < GROUP_SIZE; j++)
        bits |= (uint32_t)(ordered_bits(values[j]) >= threshold) << j;
    return bits;
}

/* Add candidates from the values that `mask` selects, where bit 0 is values[first]. All values above the threshold are
 * added, but only the row's first k that equal it, and never -inf. */
static void add_candidates(const float *values, int64_t first, uint32_t mask, int32_t threshold, int64_t k,
                           Candidates *candidates)
{
    for (; mask; mask &= mask - 1) {
        const int64_t i = first + __builtin_ctz(mask);
        const int32_t ordered = ordered_bits(values[i]);
        const int is_tie = ordered == threshold && threshold > ORDERED_MINUS_INF && candidates->ties < k;
        if (ordered > threshold || is_tie) {
            candidates->keys[candidates->count++] = make_key(ordered, i);
            candidates->ties += is_tie;
        }
    }
}

/* Move the k < length largest keys to the front, in their order, and return their number. It needs scratch[length]. */
static int64_t keep_largest(uint64_t *keys, int64_t length, int64_t k, uint64_t *scratch)
{
    int64_t kept = 0;
    int64_t ties_needed = k;
    memcpy(scratch, keys, (size_t)length * sizeof *keys);
    const uint64_t kth_key = radix_select(scratch, length, &ties_needed);
    for (int64_t i = 0; i < length; i++) {
        const uint64_t key = keys[kept] = keys[i];
        kept += key >= kth_key;
    }
    return kept;
}

/* Find the top k of one row, and return how many there are, or REFUSED.
 *
 * The threshold is the k-th largest group maximum. At least k values reach it, so no smaller value is in the top k.
 * Fewer than k groups hold a value above it, and only k ties are taken. With the last, incomplete group, that leaves at
 * most k * (GROUP_SIZE + 1) candidates for the exact selection. */
static int64_t top_k_row(const float *values, int64_t length, int64_t k, uint64_t *scratch, int64_t capacity,
                         int64_t *top_indices)
{
    const int64_t groups = length / GROUP_SIZE;
    uint64_t *group_maxima = scratch;
    uint64_t *keys = scratch + capacity;
    uint64_t *selection_scratch = scratch + 2 * capacity;
    Candidates candidates = {keys, 0, 0};
    int64_t ties_needed = k;
    if (find_group_maxima(values, length, group_maxima) < 0)
        return REFUSED;
    memcpy(selection_scratch, group_maxima, (size_t)groups * sizeof *group_maxima);
    const int32_t threshold = key_value(radix_select(selection_scratch, groups, &ties_needed));
    for (int64_t group = 0; group < groups; group++)
        if (key_value(group_maxima[group]) >= threshold)
            add_candidates(values, group * GROUP_SIZE, threshold_mask(values + group * GROUP_SIZE, threshold),
                           threshold, k, &candidates);
    add_candidates(values, groups * GROUP_SIZE, (1u << length % GROUP_SIZE) - 1, threshold, k, &candidates);
    if (candidates.count > k)
        candidates.count = keep_largest(keys, candidates.count, k, selection_scratch);
    for (int64_t i = 0; i < candidates.count; i++)
        top_indices[i] = key_index(keys[i]);
    return candidates.count;
}

/* Find the top k of each row of values[rows][length]. The lowest index wins a tie, and -inf is never selected.
 *
 * Each row of top_indices[rows][k] gets found[row] indices, in ascending order. `length` must be below 2**31, and
 * `scratch` must have 3 * capacity entries. Returns 0, or REFUSED for a NaN or for sizes that fail the check below. */
EXPORT int64_t dspark_top_rows(const float *values, int64_t rows, int64_t length, int64_t k, uint64_t *scratch,
                               int64_t capacity, int64_t *top_indices, int64_t *found)
{
    if (k < 1 || k > length / (GROUP_SIZE + 1) || capacity < length / GROUP_SIZE || capacity < k * (GROUP_SIZE + 1))
        return REFUSED;
    for (int64_t row = 0; row < rows; row++) {
        found[row] = top_k_row(values + row * length, length, k, scratch, capacity, top_indices + row * k);
        if (found[row] < 0)
            return REFUSED;
    }
    return 0;
}

/* --- rounding probabilities to counts, by the largest remainder method ----------------------------------- */

/* Scale a probability to counts. Adding 0.0 turns -0.0 into 0.0, so that a remainder's bits sort as its value does. */
static inline double scale(double probability, double total_counts) { return probability * total_counts + 0.0; }

/* Return the exact fractional part of a value in [0, 2**29 + 1]. */
static inline double remainder_of(double scaled) { return scaled - (double)(int32_t)scaled; }

/* Return the bits of a scaled probability's fractional part, as a sort key. */
static uint64_t remainder_key(double probability, double total_counts)
{
    const double remainder = remainder_of(scale(probability, total_counts));
    uint64_t key;
    memcpy(&key, &remainder, sizeof key);
    return key;
}

typedef struct {
    int64_t floors;    /* sum of the floors */
    int64_t fractions; /* how many scaled probabilities have a remainder */
    int any_positive;  /* whether any probability is above zero */
} FloorTotals;

/* Set counts[i] = floor(probabilities[i] * total_counts). Returns 0, or REFUSED for a NaN or a value out of range. */
MULTIVERSIONED static int64_t round_down(const double *probabilities, int64_t length, double total_counts,
                                         int64_t *counts, FloorTotals *totals)
{
    int64_t floors = 0;
    int64_t fractions = 0;
    int any_positive = 0;
    for (int64_t first = 0; first < length; first += TILE_SIZE) {
        const int tile_size = (int)(length - first < TILE_SIZE ? length - first : TILE_SIZE);
        double scaled[TILE_SIZE];
        int out_of_range = 0;
        for (int j = 0; j < tile_size; j++) {
            scaled[j] = scale(probabilities[first + j], total_counts);
            out_of_range |= !((scaled[j] >= 0.0) & (scaled[j] <= total_counts + 1.0));
            any_positive |= scaled[j] > 0.0;
        }
        if (out_of_range)
            return REFUSED;
        for (int j = 0; j < tile_size; j++) {
            const int32_t floor = (int32_t)scaled[j];
            counts[first + j] = floor;
            floors += floor;
            fractions += (double)floor != scaled[j];
        }
    }
    *totals = (FloorTotals){floors, fractions, any_positive};
    return 0;
}

/* Compute the histogram bucket of each remainder in one tile. A larger remainder never gets a lower bucket. */
static inline void find_buckets(const double *probabilities, int tile_size, double total_counts, int32_t *buckets)
{
    for (int j = 0; j < tile_size; j++)
        buckets[j] = (int32_t)(remainder_of(scale(probabilities[j], total_counts)) * BUCKETS);
}

/* Return the bucket of the k-th largest remainder, and set *k to that remainder's rank within the bucket. */
MULTIVERSIONED static int find_cutoff_bucket(const double *probabilities, int64_t length, double total_counts,
                                             int64_t *k)
{
    int32_t histograms[HISTOGRAMS][BUCKETS] = {{0}};
    for (int64_t first = 0; first < length; first += TILE_SIZE) {
        const int tile_size = (int)(length - first < TILE_SIZE ? length - first : TILE_SIZE);
        int32_t buckets[TILE_SIZE];
        find_buckets(probabilities + first, tile_size, total_counts, buckets);
        for (int j = 0; j < tile_size; j++)
            histograms[j % HISTOGRAMS][buckets[j]]++;
    }
    for (int bucket = BUCKETS - 1;; bucket--) {
        int64_t inside = 0;
        for (int histogram = 0; histogram < HISTOGRAMS; histogram++)
            inside += histograms[histogram][bucket];
        if (inside >= *k)
            return bucket;
        *k -= inside;
    }
}

/* Add 1 to each count whose remainder is above the cutoff bucket. Those within that bucket are still undecided: list
 * them in `indices`, and return their number. */
MULTIVERSIONED static int64_t round_up_above_cutoff(const double *probabilities, int64_t length, double total_counts,
                                                    int cutoff, int64_t *counts, int32_t *indices)
{
    int64_t candidates = 0;
    for (int64_t first = 0; first < length; first += TILE_SIZE) {
        const int tile_size = (int)(length - first < TILE_SIZE ? length - first : TILE_SIZE);
        int32_t buckets[TILE_SIZE];
        int inside = 0;
        find_buckets(probabilities + first, tile_size, total_counts, buckets);
        for (int j = 0; j < tile_size; j++) {
            counts[first + j] += buckets[j] > cutoff;
            inside |= buckets[j] == cutoff;
        }
        for (int j = 0; inside && j < tile_size; j++)
            if (buckets[j] == cutoff)
                indices[candidates++] = (int32_t)(first + j);
    }
    return candidates;
}

/* Add 1 to the counts with the k largest remainders, for 1 <= k <= length. The lowest index wins a tie. keys[length]
 * and indices[length] are scratch memory. */
static void round_up_largest(const double *probabilities, int64_t length, double total_counts, int64_t k,
                             int64_t *counts, uint64_t *keys, int32_t *indices)
{
    int64_t candidates = length;
    if (length > MAX_SHORT_ROW) {
        const int cutoff = find_cutoff_bucket(probabilities, length, total_counts, &k);
        candidates = round_up_above_cutoff(probabilities, length, total_counts, cutoff, counts, indices);
    } else {
        for (int64_t i = 0; i < length; i++)
            indices[i] = (int32_t)i;
    }
    for (int64_t i = 0; i < candidates; i++)
        keys[i] = remainder_key(probabilities[indices[i]], total_counts);
    const uint64_t kth_key = radix_select(keys, candidates, &k);
    for (int64_t i = 0; i < candidates; i++) {
        const uint64_t key = remainder_key(probabilities[indices[i]], total_counts);
        if (key > kth_key || (key == kth_key && k-- > 0))
            counts[indices[i]]++;
    }
}

/* Round each row of probabilities[rows][length] to counts[rows][length] that sum to exactly `total_counts`.
 *
 * It requires 1 <= length < 2**31 and 1 <= total_counts <= 2**29. keys[length] and indices[length] are scratch memory.
 * Returns 0, or REFUSED if a row is not a normalised distribution. */
EXPORT int64_t dspark_allocate_rows(const double *probabilities, int64_t rows, int64_t length, int64_t total_counts,
                                    int64_t *counts, uint64_t *keys, int32_t *indices)
{
    for (int64_t row = 0; row < rows; row++, probabilities += length, counts += length) {
        FloorTotals totals;
        if (round_down(probabilities, length, (double)total_counts, counts, &totals) < 0 || !totals.any_positive)
            return REFUSED;
        const int64_t leftover = total_counts - totals.floors;
        if (leftover < 0 || leftover > totals.fractions)
            return REFUSED;
        if (leftover > 0)
            round_up_largest(probabilities, length, (double)total_counts, leftover, counts, keys, indices);
    }
    return 0;
}

/* Move the nonzero counts to the front, in order, and return their number. indices[length] gets their old indices. */
EXPORT int64_t dspark_drop_zeros(int64_t *counts, int64_t length, int32_t *indices)
{
    int64_t kept = 0;
    for (int64_t i = 0; i < length; i++) {
        const int64_t count = counts[i];
        counts[kept] = count;
        indices[kept] = (int32_t)i;
        kept += count != 0;
    }
    return kept;
}

/* --- rows on the wire ----------------------------------------------------------------------------------- */

#define ONE_BITS 0x3F800000u       /* 1.0f */
#define ONE_COUNT_BITS 0x33800000u /* 2**-24, the probability of one count */

/* Convert a received probability to counts. Returns -1 unless it is an exact multiple of 2**-24 in [0, 1].
 *
 * The range is checked on the bits, which rejects -0.0, negative values, NaN, infinities and subnormals before any
 * float operation. The masks are all ones or all zeros, and replace branches so that the caller's loop vectorises. */
static inline int32_t probability_to_count(const float *q)
{
    uint32_t bits;
    float value;
    memcpy(&bits, q, sizeof bits);
    const uint32_t in_range_mask = -(uint32_t)((bits == 0) | (bits - ONE_COUNT_BITS <= ONE_BITS - ONE_COUNT_BITS));
    bits &= in_range_mask;
    memcpy(&value, &bits, sizeof value);
    const float scaled = value * (float)TOTAL_COUNTS;
    const int32_t count = (int32_t)scaled;
    const uint32_t valid_mask = in_range_mask & -(uint32_t)((float)count == scaled);
    return (int32_t)((uint32_t)count | ~valid_mask);
}

/* Copy one sparse row, and return whether it is valid. Its ids must ascend and include the drafted `token`, its counts
 * must be positive and sum to TOTAL_COUNTS, and its padding must be zero. */
static int read_sparse_row(int32_t token, int32_t entries, const int32_t *ids, const float *q, int64_t support,
                           int64_t vocab_size, int32_t *ids_out, int64_t *counts_out)
{
    int64_t sum = 0;
    int64_t previous_id = -1;
    int has_token = 0;
    if (entries < 1 || entries > support)
        return 0;
    for (int64_t j = 0; j < support; j++) {
        const int32_t id = ids[j];
        const int32_t count = probability_to_count(q + j);
        ids_out[j] = id;
        counts_out[j] = count;
        if (j >= entries) {
            if (id != 0 || count != 0)
                return 0;
        } else {
            if (count < 1 || id <= previous_id || id >= vocab_size)
                return 0;
            previous_id = id;
            sum += count;
            has_token |= id == token;
        }
    }
    return has_token && sum == TOTAL_COUNTS;
}

/* Validate the sparse draft distributions of a drafter's reply, and convert them to counts.
 *
 * tokens[depth] are the drafts, and entries[depth] the sizes of their distributions. The other arrays have the shape
 * [depth][support], where `support` is the padded size. Returns 0 or REFUSED. */
EXPORT int64_t dspark_sparse_reply(const int32_t *tokens, const int32_t *entries, const int32_t *ids, const float *q,
                                   int64_t depth, int64_t support, int64_t vocab_size, int32_t *ids_out,
                                   int64_t *counts_out)
{
    for (int64_t row = 0; row < depth; row++) {
        const int64_t at = row * support;
        if (!read_sparse_row(tokens[row], entries[row], ids + at, q + at, support, vocab_size, ids_out + at,
                             counts_out + at))
            return REFUSED;
    }
    return 0;
}

/* Validate the dense draft distribution q[width] of the drafted `token`, and convert it to a sparse one.
 *
 * It requires 1 <= vocab_size <= width and vocab_size < 2**31. The padding after the vocabulary must be zero. Returns
 * the number of nonzero entries that it has stored in ids[vocab_size] and counts[vocab_size], or REFUSED. */
MULTIVERSIONED static int64_t read_dense_row(const float *q, int64_t width, int64_t vocab_size, int64_t token,
                                             int32_t *ids, int64_t *counts)
{
    int64_t kept = 0;
    int64_t sum = 0;
    int64_t token_count = 0;
    uint32_t padding = 0;
    for (int64_t first = 0; first < vocab_size; first += TILE_SIZE) {
        const int tile_size = (int)(vocab_size - first < TILE_SIZE ? vocab_size - first : TILE_SIZE);
        int32_t tile_counts[TILE_SIZE];
        int32_t sign_bits = 0;
        for (int j = 0; j < tile_size; j++) {
            tile_counts[j] = probability_to_count(q + first + j);
            sign_bits |= tile_counts[j];
        }
        if (sign_bits < 0)
            return REFUSED;
        for (int j = 0; j < tile_size; j++)
            sum += tile_counts[j];
        if (token >= first && token < first + tile_size)
            token_count = tile_counts[token - first];
        for (int j = 0; j < tile_size; j++) {
            ids[kept] = (int32_t)(first + j);
            counts[kept] = tile_counts[j];
            kept += tile_counts[j] != 0;
        }
    }
    for (int64_t i = vocab_size; i < width; i++) {
        uint32_t bits;
        memcpy(&bits, q + i, sizeof bits);
        padding |= bits;
    }
    return padding == 0 && token_count > 0 && sum == TOTAL_COUNTS ? kept : REFUSED;
}

EXPORT int64_t dspark_dense_row(const float *q, int64_t width, int64_t vocab_size, int64_t token, int32_t *ids,
                                int64_t *counts)
{
    return read_dense_row(q, width, vocab_size, token, ids, counts);
}

/* Expand ids[entries] and counts[entries] to the dense probabilities q[width], which are exact in float32.
 *
 * It requires vocab_size <= width. Returns 0, or REFUSED for an id outside the vocabulary. */
EXPORT int64_t dspark_write_dense_row(const int32_t *ids, const int64_t *counts, int64_t entries, int64_t vocab_size,
                                      float *q, int64_t width)
{
    memset(q, 0, (size_t)width * sizeof *q);
    for (int64_t i = 0; i < entries; i++) {
        if (ids[i] < 0 || ids[i] >= vocab_size)
            return REFUSED;
        q[ids[i]] = (float)counts[i] * (1.0f / TOTAL_COUNTS);
    }
    return 0;
}

/* --- drawing -------------------------------------------------------------------------------------------- */

/* Return the first index whose cumulative count exceeds `uniform`, or REFUSED if none does. */
MULTIVERSIONED static int64_t inverse_cdf(const int64_t *counts, int64_t length, int64_t uniform)
{
    int64_t cumulative = 0;
    for (int64_t first = 0; first < length; first += TILE_SIZE) {
        const int64_t stop = length - first < TILE_SIZE ? length : first + TILE_SIZE;
        int64_t tile_sum = 0;
        for (int64_t i = first; i < stop; i++)
            tile_sum += counts[i];
        if (cumulative + tile_sum > uniform) {
            for (int64_t i = first; i < stop; i++) {
                cumulative += counts[i];
                if (cumulative > uniform)
                    return i;
            }
        }
        cumulative += tile_sum;
    }
    return REFUSED;
}

EXPORT int64_t dspark_draw(const int64_t *counts, int64_t length, int64_t uniform)
{
    return inverse_cdf(counts, length, uniform);
}

/* Run the random generator Philox4x32-10 on the counter c0..c3 and the key k0, k1, as `block` in
 * dspark/sampling/philox.py does. Returns output word 0 in the high half, and word 1 in the low half. */
EXPORT uint64_t dspark_philox(uint32_t c0, uint32_t c1, uint32_t c2, uint32_t c3, uint32_t k0, uint32_t k1)
{
    for (int round = 0; round < 10; round++) {
        const uint64_t low = (uint64_t)0xD2511F53u * c0;
        const uint64_t high = (uint64_t)0xCD9E8D57u * c2;
        c0 = (uint32_t)(high >> 32) ^ c1 ^ k0;
        c1 = (uint32_t)high;
        c2 = (uint32_t)(low >> 32) ^ c3 ^ k1;
        c3 = (uint32_t)low;
        k0 += 0x9E3779B9u;
        k1 += 0xBB67AE85u;
    }
    return (uint64_t)c0 << 32 | c1;
}

int64_t sample_draft_index(const int64_t *counts, int64_t length, const uint32_t *philox_inputs, uint32_t row)
{
    const uint64_t words = dspark_philox(philox_inputs[0], philox_inputs[1] + row, philox_inputs[2], philox_inputs[3],
                                         philox_inputs[4], philox_inputs[5]);
    return dspark_draw(counts, length, (int64_t)(words >> 40));
}

/* Repeat a drafter's sampling at `depth` consecutive positions, so that the verifier can compare tokens[depth] with the
 * drafts that it was sent.
 *
 * `ids` and `counts` have the shape [depth][support], and are padded with zeros. Returns 0, or REFUSED if a row has too
 * few counts or a position does not fit 32 bits. */
EXPORT int64_t dspark_repeat_draws(const int32_t *ids, const int64_t *counts, int64_t support, int64_t depth,
                                   const uint32_t *philox_inputs, int32_t *tokens)
{
    if (philox_inputs[1] + depth - 1 > UINT32_MAX)
        return REFUSED;
    for (uint32_t row = 0; row < depth; row++) {
        const int64_t index = sample_draft_index(counts, support, philox_inputs, row);
        if (index < 0)
            return REFUSED;
        tokens[row] = ids[index];
        ids += support;
        counts += support;
    }
    return 0;
}

/* --- a whole sparse row --------------------------------------------------------------------------------- */

/* Turn logits[length] into a sparse draft distribution: top-k, softmax at a temperature > 0, and rounding to counts.
 *
 * It requires k <= MAX_SHORT_ROW, and the sizes and scratch memory of dspark_top_rows(). The outputs are indices[k] and
 * counts[k]. Unless ids[length] is NULL, each index is mapped through it to a token id. Returns the number of entries,
 * or REFUSED. */
EXPORT int64_t dspark_sparse_row(const float *logits, int64_t length, double temperature, int64_t k, uint64_t *scratch,
                                 int64_t capacity, int32_t *indices, int64_t *counts, const int32_t *ids)
{
    int64_t found, top_indices[MAX_SHORT_ROW];
    float top_logits[MAX_SHORT_ROW];
    double probabilities[MAX_SHORT_ROW];
    if (k > MAX_SHORT_ROW || dspark_top_rows(logits, 1, length, k, scratch, capacity, top_indices, &found) < 0 ||
        found < 1)
        return REFUSED;
    for (int64_t i = 0; i < found; i++)
        if (ordered_bits(top_logits[i] = logits[top_indices[i]]) >= ORDERED_INF)
            return REFUSED;
    softmax64(top_logits, found, temperature, probabilities);
    if (dspark_allocate_rows(probabilities, 1, found, TOTAL_COUNTS, counts, scratch, indices) < 0)
        return REFUSED;
    found = dspark_drop_zeros(counts, found, indices);
    for (int64_t i = 0; i < found; i++)
        indices[i] = ids ? ids[top_indices[indices[i]]] : (int32_t)top_indices[indices[i]];
    return found;
}
