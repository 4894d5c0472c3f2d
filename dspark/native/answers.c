/* N-gram speculation from the target's earlier answers (--remember-answers).
 *
 * This works like prompt lookup, but searches the answers that the same client got before. It finds where the last
 * tokens of the current answer occurred, and scores the tokens that followed there. The result is used in two ways:
 *
 * - dspark_recall_path() proposes draft tokens from the matches alone.
 * - dspark_recall_mix() raises the logits of those tokens in a draft network's prediction.
 *
 * There is no index: a lookup scans all of the client's answers, which takes microseconds. So remembering an answer is
 * only an append, and the time of a lookup hardly depends on the tokens that were sampled. Beyond the scan, it
 * processes at most MATCHES_PER_ORDER matches for each n-gram order.
 *
 * No token id is used as an array index, and none outside the vocabulary becomes a candidate.
 * dspark/drafters/answers/recall.py owns all memory.
 *
 * The *anchor* is a request's last committed token. A *chain* is the anchor followed by the draft tokens so far. A
 * *forced token* is drafted with probability 1.
 */

#include <math.h>

#include "rows.h"
#include "step/scalar_math.h"

enum {
    SUFFIX_TOKENS = 16,     /* how many of the latest tokens are compared at a match */
    START = -1,             /* the marker before each answer */
    NO_TOKEN = -3,          /* padding that matches nothing */
    START_BONUS = 3,        /* added to the length of a match that reaches back to the start of both answers */
    ORDERS = 4,             /* the number of n-gram orders, whose lengths are MIN_MATCH_LENGTHS */
    MATCHES_PER_ORDER = 32, /* only this many of the most recent matches count for each order */
    MAX_CANDIDATES = 8,     /* next tokens that are scored for one position */
    MAX_PATH_TOKENS = 32,   /* the most drafts that dspark_recall_path() proposes */
    FEATURES = 6,           /* inputs of the log-linear models below */
    SCAN_TOKENS = 64        /* positions that one vectorised step of the scan tests */
};
/* An "order" is an index into this table, and not the n of an n-gram: order 0 is unigrams. */
static const int32_t MIN_MATCH_LENGTHS[ORDERS] = {1, 2, 3, 5};
#define BIGRAM_ORDER 1
#define MAX_CONFIDENCE_LOGIT 8.0

/* Three log-linear models map the features in score_candidates() to a candidate's boost and mass (see `Candidates`),
 * and to its odds of being the next token. They are maximum-likelihood fits for SmolLM2-135M drafting for
 * granite-3.1-1b-a400m, on 120 greedy answers of three kinds. An MLP on three times as many features did not raise the
 * acceptance rate. */
static const float BOOST_WEIGHTS[FEATURES] = {-0.74f, 0.09f, 0.40f, 0.62f, 0.36f, 0.20f};
static const float MASS_WEIGHTS[FEATURES] = {-2.26f, 0.76f, 1.05f, -0.04f, 0.94f, -0.40f};
static const float ODDS_WEIGHTS[FEATURES] = {-0.32f, 0.72f, 0.51f, 0.19f, 0.68f, -0.39f};
/* The next two constants affect a feature of those models, so changing either needs a new fit.
 *
 * A match's weight is equal_tokens^2 * min(its length, this cap). Without the cap, one long match would outweigh many
 * shorter ones that agree with each other. */
#define MAX_WEIGHTED_MATCH_LENGTH 4
/* Additive smoothing: the weight that is set aside for tokens which followed no match. Without it, a lone unigram match
 * of weight 1 would give its token the whole share, just as a long match does. */
#define UNSEEN_TOKENS_WEIGHT 4
/* Added to the log of boost and mass unless the request is nearly greedy, because sampled answers repeat less. */
#define SAMPLED_OFFSET (-1.0f)

/* The candidates for the next token at one position. If the drafter gives tokens[i] the probability p, mixing changes
 * that to p * (1 + boosts[i]) + masses[i], before normalisation. */
typedef struct {
    int32_t count;
    int32_t likeliest; /* the best token according to the matches alone */
    float probability; /* the estimated probability that `likeliest` is right */
    int32_t tokens[MAX_CANDIDATES];
    float boosts[MAX_CANDIDATES], masses[MAX_CANDIDATES];
} Candidates;

/* The inputs and outputs of a lookup. recall.py mirrors this structure. */
typedef struct {
    DraftSource source;     /* output: the prediction after mixing */
    DraftSource *inner;     /* the drafter that dspark_recall_predict() wraps */
    const int32_t *answers; /* [answers_length]: the earlier answers, oldest first, each after a START */
    const int32_t *text;    /* [text_length]: the current answer before the anchor */
    const int32_t *ids;     /* [logit_count]: the target's token id of each logit, ascending */
    float *mixed_logits;    /* output [vocab_size] */
    Candidates *candidates; /* output [MAX_PATH_TOKENS] */
    int64_t answers_length, text_length, logit_count, vocab_size;
    int64_t is_sampled; /* 0 if the request is greedy or nearly so */
} Recall;

/* The statistics of one token that followed a match. */
typedef struct {
    int32_t token;
    int32_t bigram_matches; /* how often it followed a match of at least two tokens */
    int32_t match_length;   /* the longest match that it followed */
    int32_t equal_tokens;   /* the most tokens before it that equalled the suffix's, not only consecutive ones */
    float weight;           /* the sum of its matches' weights */
} Continuation;

/* The state of one scan. */
typedef struct {
    int32_t suffix[SUFFIX_TOKENS]; /* the query: the end of the current answer, including the chain */
    int32_t matches_by_order[ORDERS];
    int32_t min_order; /* the lowest order that does not have MATCHES_PER_ORDER matches yet */
    Continuation continuations[ORDERS * MATCHES_PER_ORDER];
    int32_t continuation_count;
    float total_weight;
} Search;

/* Prefilter SCAN_TOKENS positions, and return whether any passed. marks[i] is set if the text that ends at tokens[i]
 * agrees with the suffix in two tokens: the last one, and the one `distance` before it. */
MULTIVERSIONED static int32_t mark_matches(const int32_t *restrict tokens, const int32_t *suffix, int32_t distance,
                                           int32_t *restrict marks)
{
    const int32_t last = suffix[SUFFIX_TOKENS - 1];
    const int32_t earlier = suffix[SUFFIX_TOKENS - 1 - distance];
    const int32_t *earlier_tokens = tokens - distance;
    int32_t any = 0;
    for (int i = 0; i < SCAN_TOKENS; i++)
        any |= marks[i] = (tokens[i] == last) & (earlier_tokens[i] == earlier);
    return any;
}

/* Measure the match that ends at `match_end`, and add it to the statistics of the token after it. A match that is too
 * short for `search->min_order` is ignored. */
static void record_match(Search *search, const int32_t *match_end)
{
    const int32_t *earlier_tokens = match_end - (SUFFIX_TOKENS - 1);
    int32_t match_length = 0;
    int32_t equal_tokens = 0;
    int32_t index = 0;
    while (match_length < SUFFIX_TOKENS && match_end[-match_length] == search->suffix[SUFFIX_TOKENS - 1 - match_length])
        match_length++;
    if (match_end[1 - match_length] == START)
        match_length = match_length + START_BONUS < SUFFIX_TOKENS ? match_length + START_BONUS : SUFFIX_TOKENS;
    if (search->min_order == ORDERS || match_length < MIN_MATCH_LENGTHS[search->min_order])
        return;
    for (int i = 0; i < SUFFIX_TOKENS; i++)
        equal_tokens += earlier_tokens[i] == search->suffix[i];
    equal_tokens = equal_tokens > match_length ? equal_tokens : match_length;
    while (index < search->continuation_count && search->continuations[index].token != match_end[1])
        index++;
    if (index == search->continuation_count)
        search->continuations[search->continuation_count++] = (Continuation){.token = match_end[1]};
    Continuation *next = search->continuations + index;
    const int32_t capped_length = match_length < MAX_WEIGHTED_MATCH_LENGTH ? match_length : MAX_WEIGHTED_MATCH_LENGTH;
    const float weight = (float)(equal_tokens * equal_tokens * capped_length);
    /* Once the bigram order is full, only longer matches get here, and counting those would skew the bigram counts. */
    const int is_collecting_bigrams = search->min_order <= BIGRAM_ORDER;
    next->bigram_matches += is_collecting_bigrams && match_length >= MIN_MATCH_LENGTHS[BIGRAM_ORDER] ? 1 : 0;
    next->match_length = match_length > next->match_length ? match_length : next->match_length;
    next->equal_tokens = equal_tokens > next->equal_tokens ? equal_tokens : next->equal_tokens;
    next->weight += weight;
    search->total_weight += weight;
    for (int order = search->min_order; order < ORDERS && match_length >= MIN_MATCH_LENGTHS[order]; order++)
        search->matches_by_order[order]++;
    while (search->min_order < ORDERS && search->matches_by_order[search->min_order] == MATCHES_PER_ORDER)
        search->min_order++;
}

/* Record the matches of the suffix, from the most recent answer backwards. This reads up to SCAN_TOKENS + SUFFIX_TOKENS
 * tokens before the first answer, where the caller provides padding. */
static void scan_answers(const Recall *recall, Search *search)
{
    int32_t marks[SCAN_TOKENS];
    int32_t since_start = 0;
    while (since_start < SUFFIX_TOKENS - 1 && search->suffix[SUFFIX_TOKENS - 1 - since_start] != START)
        since_start++;
    for (int64_t from = recall->answers_length - 1 - SCAN_TOKENS; from > -SCAN_TOKENS; from -= SCAN_TOKENS) {
        const int32_t distance = MIN_MATCH_LENGTHS[search->min_order < ORDERS ? search->min_order : ORDERS - 1] - 1;
        const int32_t *tokens = recall->answers + from;
        const int32_t prefilter_distance = distance < since_start ? distance : since_start;
        const int32_t has_marks = mark_matches(tokens, search->suffix, prefilter_distance, marks);
        /* When all orders are full, nothing more is recorded, but the scan continues to the oldest answer. With a
         * break, the time would depend on the drafted tokens, so a verifier that drops late replies would be biased. */
        if (!has_marks || search->min_order == ORDERS)
            continue;
        for (int i = SCAN_TOKENS - 1; i >= 0; i--)
            if (marks[i] && tokens[i + 1] >= 0 && tokens[i + 1] < recall->vocab_size)
                record_match(search, tokens + i);
    }
}

/* Return exp(offset + dot(weights, features)). */
static float log_linear(const float *weights, const float *features, float offset)
{
    for (int i = 0; i < FEATURES; i++)
        offset += weights[i] * features[i];
    return portable_expf(offset);
}

/* Select the continuations with the largest weights as candidates, and compute their boosts and masses. */
static void score_candidates(Search *search, float offset, Candidates *candidates)
{
    float total_odds = 1;
    float best_odds = 0;
    *candidates = (Candidates){.count = search->continuation_count < MAX_CANDIDATES ? search->continuation_count
                                                                                    : MAX_CANDIDATES};
    for (int32_t n = 0; n < candidates->count; n++) {
        Continuation *next = search->continuations;
        for (int32_t i = 1; i < search->continuation_count; i++)
            next = search->continuations[i].weight > next->weight ? search->continuations + i : next;
        const float features[FEATURES] = {
            1,
            portable_log1pf((float)next->bigram_matches),
            portable_logf((float)next->match_length),
            portable_logf((float)next->equal_tokens),
            portable_logf(next->weight / (search->total_weight + UNSEEN_TOKENS_WEIGHT)),
            portable_logf((float)search->continuation_count),
        };
        const float odds = log_linear(ODDS_WEIGHTS, features, 0);
        candidates->tokens[n] = next->token;
        candidates->boosts[n] = log_linear(BOOST_WEIGHTS, features, offset);
        candidates->masses[n] = log_linear(MASS_WEIGHTS, features, offset);
        if (odds > best_odds) {
            best_odds = odds;
            candidates->likeliest = next->token;
        }
        total_odds += odds;
        next->weight = 0; /* so that it is not selected again */
    }
    candidates->probability = best_odds / total_odds;
}

/* Find the candidates for the token after the chain. */
static void find_candidates(const Recall *recall, const int64_t *chain, int64_t chain_length, Candidates *candidates)
{
    Search search;
    /* The suffix is the end of the text followed by the chain. A negative `at` counts back from the end of the text. */
    for (int64_t i = 0, at = chain_length - SUFFIX_TOKENS; i < SUFFIX_TOKENS; i++, at++) {
        const int64_t token = at >= 0                         ? chain[at]
                              : recall->text_length + at >= 0 ? recall->text[recall->text_length + at]
                                                              : NO_TOKEN;
        search.suffix[i] = token >= START && token < recall->vocab_size ? (int32_t)token : NO_TOKEN;
    }
    memset(search.matches_by_order, 0, sizeof search.matches_by_order);
    search.min_order = search.continuation_count = 0;
    search.total_weight = 0;
    scan_answers(recall, &search);
    score_candidates(&search, recall->is_sampled ? SAMPLED_OFFSET : 0, candidates);
}

/* Propose up to `depth` drafts after the anchor, by following the likeliest candidate at each position.
 *
 * The path ends when nothing matches, or when the probability that all of it is right falls below `min_survival`.
 * Returns its length, and leaves each position's candidates in recall->candidates. */
EXPORT int64_t dspark_recall_path(Recall *recall, int64_t anchor, int64_t depth, double min_survival)
{
    int64_t chain[1 + MAX_PATH_TOKENS] = {anchor};
    int64_t length = 0;
    for (double survival = 1; length < depth && length < MAX_PATH_TOKENS && survival >= min_survival; length++) {
        find_candidates(recall, chain, length + 1, recall->candidates + length);
        if (!recall->candidates[length].count)
            break;
        chain[length + 1] = recall->candidates[length].likeliest;
        survival *= recall->candidates[length].probability;
    }
    return length;
}

/* Copy the logits, and return the ordered_bits() of their maximum. */
MULTIVERSIONED static int32_t copy_logits(const float *restrict logits, int64_t logit_count, float *restrict copy)
{
    int32_t max_ordered = ORDERED_MINUS_INF;
    for (int64_t i = 0; i < logit_count; i++) {
        const int32_t ordered = ordered_bits(copy[i] = logits[i]);
        max_ordered = ordered > max_ordered ? ordered : max_ordered;
    }
    return max_ordered;
}

/* Return the index of a token's logit, or -1 if the drafter has no logit for it. */
static int64_t find_logit_index(const Recall *recall, int32_t token)
{
    int64_t from = 0;
    int64_t to = recall->logit_count;
    while (from < to) {
        const int64_t middle = from + (to - from) / 2;
        if (recall->ids[middle] < token)
            from = middle + 1;
        else
            to = middle;
    }
    return from < recall->logit_count && recall->ids[from] == token ? from : -1;
}

/* Mix the candidates for the token after the chain into a drafter's prediction, and store the result in recall->source.
 *
 * Usually this returns -1. But the drafter's vocabulary may be a subset of the target's, so a candidate may be
 * "unlisted", with no logit to raise. If such a candidate is likelier than every listed token, it is returned as a
 * forced token.
 *
 * The logits are copied because the drafter may cache its own. They are copied even without candidates: the time of
 * this call must not depend on the sampled tokens, or dropping late replies would bias the output. */
EXPORT int64_t dspark_recall_mix(Recall *recall, const float *logits, double confidence_logit, const int64_t *chain,
                                 int64_t chain_length)
{
    const Candidates *candidates = recall->candidates;
    const int32_t ordered = copy_logits(logits, recall->logit_count, recall->mixed_logits);
    const int32_t bits = ordered ^ (ordered >> 31 & 0x7FFFFFFF); /* the inverse of ordered_bits() */
    float max_logit;
    memcpy(&max_logit, &bits, sizeof max_logit);
    recall->source.logits = recall->mixed_logits;
    recall->source.confidence_logit = confidence_logit;
    find_candidates(recall, chain, chain_length, recall->candidates);
    if (!candidates->count || !isfinite(max_logit) || isnan(confidence_logit))
        return -1;
    /* The calibrated confidence serves as the probability of the drafter's top token, which saves a softmax. */
    const double top_probability =
        portable_sigmoid(fmax(fmin(confidence_logit, MAX_CONFIDENCE_LOGIT), -MAX_CONFIDENCE_LOGIT));
    double total = 1;
    double best = top_probability;
    double best_unlisted = 0;
    int64_t unlisted_token = -1;
    for (int32_t n = 0; n < candidates->count; n++) {
        const int64_t index = find_logit_index(recall, candidates->tokens[n]);
        const double probability = index < 0 ? 0 : top_probability * portable_exp(logits[index] - max_logit);
        const double gain = probability * candidates->boosts[n] + candidates->masses[n];
        total += gain;
        if (index >= 0) {
            recall->mixed_logits[index] = max_logit + (float)portable_log((probability + gain) / top_probability);
            best = fmax(best, probability + gain);
        } else if (gain > best_unlisted) {
            best_unlisted = gain;
            unlisted_token = candidates->tokens[n];
        }
    }
    /* Forcing gives up all other tokens, so a sampled request needs a larger lead. */
    const int is_forced = best_unlisted > best * (recall->is_sampled ? 3 : 1);
    best = is_forced ? best_unlisted : best;
    recall->source.confidence_logit =
        fmax(fmin(portable_log(best / (total - best)), MAX_CONFIDENCE_LOGIT), -MAX_CONFIDENCE_LOGIT);
    return is_forced ? unlisted_token : -1;
}

/* Implement DraftSource.predict for a Recall: run the wrapped drafter, and mix the candidates into its prediction. */
EXPORT int64_t dspark_recall_predict(DraftSource *source, const int64_t *chain, int64_t length)
{
    Recall *recall = (Recall *)source;
    const int64_t forced_token = recall->inner->predict(recall->inner, chain, length);
    source->confidence_logit = recall->inner->confidence_logit;
    if (forced_token >= 0 || isnan(source->confidence_logit))
        return forced_token;
    return dspark_recall_mix(recall, recall->inner->logits, recall->inner->confidence_logit, chain, length);
}
