/* Rescores a draft network's logits with n-gram statistics.
 *
 * The last tokens are looked up in two sources: the request's own text, as in prompt lookup, and a corpus of the
 * target's answers that ships with the drafter (its "phrases"). For one draft position, this file
 *
 * 1. collects the tokens that followed the matches, together with the network's top tokens;
 * 2. selects up to MAX_CANDIDATES of them, and computes a feature vector for each;
 * 3. runs a small MLP on each vector, and adds its output to that token's logit.
 *
 * Training calls steps 1 and 2 through dspark_phrase_candidates(), so the MLP is fitted on the very same features. The
 * work is bounded by MAX_TEXT_TOKENS and MATCHES_PER_ORDER. A request's token outside the vocabulary matches nothing.
 *
 * dspark/drafters/blocks/phrases.py validates the corpus, builds its index and owns all memory.
 *
 * The *anchor* is a request's last committed token. A *chain* is the anchor followed by the draft tokens so far. A
 * *forced token* is drafted with probability 1.
 */

#include <math.h>

#include "rows.h"
#include "step/scalar_math.h"

enum {
    ORDERS = 4,             /* the corpus is searched for 1-grams (order 0) to 4-grams (order 3) */
    MATCHES_PER_ORDER = 64, /* the most corpus matches that are examined for each order */
    MIN_SHARE_DIVISOR = 16, /* a candidate from the corpus must follow at least 1/16 of an order's examined matches */
    TOPIC_TOKENS = 16,      /* how far back the context of a corpus match is compared with the request's text */
    MAX_TEXT_TOKENS = 4096, /* only the end of a longer text is searched */
    MAX_CHAIN_TOKENS = 64,  /* a longer chain is not rescored */
    MAX_MATCH_TOKENS = 8,   /* a match in the text is not extended beyond this length */
    NETWORK_CANDIDATES = 3, /* the network's top tokens, which are always candidates */
    TEXT_CANDIDATES = 12,   /* the most further candidates from the text */
    MAX_CANDIDATES = 32,
    FEATURES = 28, /* the MLP's input size */
    HIDDEN = 32,   /* the MLP's hidden size */
    OUTPUTS = 4,   /* the logit change for greedy and for sampled requests, then the confidence logit for each */
    /* The terms bound the distinct next tokens from the network, from search_text() and from the corpus. The text
     * gives MATCHES_PER_ORDER, and at most MAX_MATCH_TOKENS longest matches. */
    MAX_CONTINUATIONS = NETWORK_CANDIDATES + 2 * MATCHES_PER_ORDER + ORDERS * MATCHES_PER_ORDER
};
/* Features take a logit relative to the largest one, and clamp it to this minimum. */
#define MIN_RELATIVE_LOGIT (-16.0f)
/* The relative logit that is assumed for a token outside the draft vocabulary. */
#define UNLISTED_LOGIT (-8.0f)

/* The corpus index, the MLP and the buffers of a lookup. phrases.py mirrors this structure. */
typedef struct Phrases {
    /* A key packs the ORDERS tokens before a corpus position into 16 bits each, with the latest in the highest bits.
     * The keys are sorted, so the matches of an n-gram are a contiguous range. */
    const uint64_t *keys;         /* [key_count] */
    const int32_t *next_tokens;   /* [key_count]: the token that followed each key */
    const int32_t *positions;     /* [key_count]: that token's index in `corpus`, at least TOPIC_TOKENS */
    const int32_t *corpus;        /* the answers, separated by the id `vocab_size` */
    const float *surprisal;       /* [vocab_size + 1]: -log of a token's frequency in the corpus */
    const int32_t *logit_indices; /* [vocab_size]: the index of a token's logit, or -1 if it has none */
    const int32_t *draft_ids;     /* [draft_vocab_size]: the target's token id of each logit */
    const float *hidden_weights;  /* [FEATURES][HIDDEN] */
    const float *output_weights;  /* [OUTPUTS][HIDDEN] */
    const float *lead_weights;    /* [2]: for greedy and sampled requests, the confidence's weight on the top-2 gap */
    /* Two scratch tables of the size vocab_size + 1, indexed by token. They are all zero between calls. */
    uint16_t *continuation_numbers; /* 1 + the token's index in Search.continuations, or 0 */
    float *topic_weights;           /* positive for the rare tokens of the request's text */
    int32_t *tokens;                /* output [MAX_CANDIDATES] */
    float *features;                /* output [MAX_CANDIDATES][FEATURES] */
    int64_t key_count, vocab_size, draft_vocab_size;
    float max_logit, confidence_logit; /* outputs */
} Phrases;

/* The statistics of one possible next token. */
typedef struct {
    int32_t token, is_candidate;
    int32_t match_length;           /* the longest match in the text that it followed */
    int32_t text_matches;           /* how many matches in the text it followed */
    int32_t occurrences;            /* how often it occurs anywhere in the text */
    int32_t distance;               /* how many tokens ago it last occurred */
    int32_t corpus_matches[ORDERS]; /* how many of the examined corpus matches it followed */
    float similarity;               /* the highest topic similarity among those matches: see score_topic() */
    float topic_score;              /* the number of those matches, weighted by their similarity */
} Continuation;

/* The state of one lookup. */
typedef struct {
    int32_t text[MAX_TEXT_TOKENS + MAX_CHAIN_TOKENS]; /* the request's text, followed by the chain */
    int32_t length;
    int32_t text_matches, longest_match;
    int32_t lookup_token;          /* prompt lookup's choice: the token after the most recent longest match */
    int64_t total_matches[ORDERS]; /* in the corpus */
    int32_t examined[ORDERS];      /* how many of those were examined */
    float topic_score;             /* the sum over all continuations */
    Continuation continuations[MAX_CONTINUATIONS];
    int32_t continuation_count;
} Search;

int64_t phrases_vocab_size(const Phrases *phrases) { return phrases->vocab_size; }

/* Return a token's statistics, and create them on first use. */
static Continuation *get_continuation(Phrases *phrases, Search *search, int32_t token)
{
    if (!phrases->continuation_numbers[token]) {
        search->continuations[search->continuation_count] = (Continuation){.token = token};
        phrases->continuation_numbers[token] = (uint16_t)++search->continuation_count;
    }
    return search->continuations + phrases->continuation_numbers[token] - 1;
}

/* Find the NETWORK_CANDIDATES largest logits, in descending order. A vectorised test skips most runs of 64 logits. */
MULTIVERSIONED static void find_top_logits(const float *logits, int64_t length, int32_t *indices, float *values)
{
    for (int i = 0; i < NETWORK_CANDIDATES; i++) {
        indices[i] = -1;
        values[i] = -INFINITY;
    }
    for (int64_t begin = 0; begin < length; begin += 64) {
        const int64_t end = begin + 64 < length ? begin + 64 : length;
        const float threshold = values[NETWORK_CANDIDATES - 1];
        int has_larger = 0;
        for (int64_t at = begin; at < end; at++)
            has_larger |= logits[at] > threshold;
        for (int64_t at = begin; has_larger && at < end; at++) {
            int i = NETWORK_CANDIDATES - 1;
            if (!(logits[at] > values[i]))
                continue;
            for (; i && logits[at] > values[i - 1]; i--) {
                values[i] = values[i - 1];
                indices[i] = indices[i - 1];
            }
            values[i] = logits[at];
            indices[i] = (int32_t)at;
        }
    }
}

/* Concatenate the end of the text and the chain. An id outside the vocabulary becomes `vocab_size`. */
static void copy_text(const Phrases *phrases, Search *search, const int64_t *text, int64_t length, const int64_t *chain,
                      int64_t chain_length)
{
    const int64_t kept = length < MAX_TEXT_TOKENS ? length : MAX_TEXT_TOKENS;
    search->length = (int32_t)(kept + chain_length);
    for (int64_t i = 0; i < search->length; i++) {
        const int64_t token = i < kept ? text[length - kept + i] : chain[i - kept];
        search->text[i] = (int32_t)(token >= 0 && token < phrases->vocab_size ? token : phrases->vocab_size);
    }
}

/* Record the earlier occurrences of the text's suffix. The scan runs backwards, so the most recent match wins a tie. */
static void search_text(Phrases *phrases, Search *search)
{
    const int32_t *text = search->text;
    const int32_t last = search->length - 1;
    const int32_t unknown = (int32_t)phrases->vocab_size;
    search->text_matches = search->longest_match = 0;
    search->lookup_token = -1;
    for (int32_t at = last; at > 0 && text[last] != unknown; at--) {
        if (text[at - 1] != text[last] || text[at] == unknown)
            continue;
        int32_t match_length = 1;
        while (match_length < MAX_MATCH_TOKENS && match_length < at &&
               text[at - 1 - match_length] == text[last - match_length] && text[last - match_length] != unknown)
            match_length++;
        search->text_matches++;
        /* Limit the distinct tokens, except for a new longest match, which occurs at most MAX_MATCH_TOKENS times. */
        if (!phrases->continuation_numbers[text[at]] && search->continuation_count >= MATCHES_PER_ORDER &&
            match_length <= search->longest_match)
            continue;
        Continuation *next = get_continuation(phrases, search, text[at]);
        next->text_matches++;
        if (match_length > next->match_length)
            next->match_length = match_length;
        if (match_length > search->longest_match) {
            search->longest_match = match_length;
            search->lookup_token = text[at];
        }
    }
}

/* Return the first index in [begin, end) whose key exceeds `key`, or equals it if `or_equal`. Otherwise `end`. */
static int64_t binary_search(const uint64_t *keys, int64_t begin, int64_t end, uint64_t key, int or_equal)
{
    while (begin < end) {
        const int64_t middle = begin + (end - begin) / 2;
        __builtin_prefetch(keys + begin + (end - begin) / 4);
        __builtin_prefetch(keys + middle + (end - begin) / 4);
        if (keys[middle] > key || (or_equal && keys[middle] == key))
            end = middle;
        else
            begin = middle + 1;
    }
    return begin;
}

/* Weight a corpus match by its topic similarity: the rare tokens that its context shares with the request's text. The
 * two tokens just before `position` are left out, because they are the match itself. */
static void score_topic(const Phrases *phrases, Search *search, Continuation *next, int32_t position)
{
    float similarity = 0;
    for (int back = 3; back <= TOPIC_TOKENS; back++)
        similarity += phrases->topic_weights[phrases->corpus[position - back]];
    const float weight = 1 + similarity * similarity / 16;
    next->similarity = fmaxf(next->similarity, similarity);
    next->topic_score += weight;
    search->topic_score += weight;
}

/* Record the suffix's matches in the corpus. Each order narrows the range of keys of the order before it, and examines
 * evenly spaced matches from that range. */
static void search_corpus(Phrases *phrases, Search *search)
{
    int64_t begin = 0;
    int64_t end = phrases->key_count;
    uint64_t key = 0;
    for (int order = 0; order < ORDERS; order++)
        search->total_matches[order] = search->examined[order] = 0;
    search->topic_score = 0;
    for (int order = 0; order < ORDERS && order < search->length && begin < end; order++) {
        const int32_t token = search->text[search->length - 1 - order];
        const int32_t shift = 16 * (ORDERS - 1 - order);
        if (token == phrases->vocab_size)
            break;
        key |= (uint64_t)(token & 0xFFFF) << shift;
        begin = binary_search(phrases->keys, begin, end, key, /*or_equal=*/1);
        end = binary_search(phrases->keys, begin, end, key | (((uint64_t)1 << shift) - 1), /*or_equal=*/0);
        const int64_t total_matches = search->total_matches[order] = end - begin;
        const int32_t examined = search->examined[order] =
            (int32_t)(total_matches < MATCHES_PER_ORDER ? total_matches : MATCHES_PER_ORDER);
        int32_t next_tokens[MATCHES_PER_ORDER], positions[MATCHES_PER_ORDER];
        /* The forward pass has evicted the index from the CPU caches. A separate loop overlaps the misses. */
        for (int32_t i = 0; i < examined; i++) {
            const int64_t index = begin + (2 * i + 1) * total_matches / (2 * examined);
            next_tokens[i] = phrases->next_tokens[index];
            positions[i] = order ? phrases->positions[index] : TOPIC_TOKENS;
            __builtin_prefetch(phrases->continuation_numbers + next_tokens[i]);
            __builtin_prefetch(phrases->corpus + positions[i] - TOPIC_TOKENS);
            __builtin_prefetch(phrases->corpus + positions[i] - 3);
        }
        for (int32_t i = 0; i < examined; i++) {
            Continuation *next = get_continuation(phrases, search, next_tokens[i]);
            next->corpus_matches[order]++;
            if (order)
                score_topic(phrases, search, next, positions[i]);
        }
    }
}

/* Search the text and the corpus, count each continuation's occurrences in the text, and zero the scratch tables. */
static void collect_statistics(Phrases *phrases, Search *search)
{
    search_text(phrases, search);
    for (int32_t at = 0; at < search->length; at++)
        phrases->topic_weights[search->text[at]] = fmaxf(phrases->surprisal[search->text[at]] - 5, 0);
    search_corpus(phrases, search);
    for (int32_t at = 0; at < search->length; at++) {
        const int32_t number = phrases->continuation_numbers[search->text[at]];
        phrases->topic_weights[search->text[at]] = 0;
        if (number) {
            search->continuations[number - 1].occurrences++;
            search->continuations[number - 1].distance = search->length - at;
        }
    }
    for (int32_t i = 0; i < search->continuation_count; i++)
        phrases->continuation_numbers[search->continuations[i].token] = 0;
}

/* Select the candidates, and return their number. The more reliable sources are taken first:
 *
 * - source 0: the network's top tokens, which are the first `top_count` continuations, and prompt lookup's token;
 * - sources 1 and 2: tokens after a match in the text of at least two tokens, and then of one;
 * - the other sources: frequent tokens after a match in the corpus, from the highest order down. */
static int32_t select_candidates(Search *search, int32_t top_count, Continuation **candidates)
{
    int32_t count = 0;
    for (int source = 0; source < 3 + ORDERS; source++) {
        const int order = 2 + ORDERS - source;
        const int capacity = source < 3 ? NETWORK_CANDIDATES + TEXT_CANDIDATES : MAX_CANDIDATES;
        for (int32_t i = 0; i < search->continuation_count && count < capacity; i++) {
            Continuation *next = search->continuations + i;
            const int qualifies = source == 0 ? i < top_count || next->token == search->lookup_token
                                  : source < 3
                                      ? next->match_length >= 3 - source
                                      : next->corpus_matches[order] &&
                                            next->corpus_matches[order] * MIN_SHARE_DIVISOR >= search->examined[order];
            if (qualifies && !next->is_candidate) {
                next->is_candidate = 1;
                candidates[count++] = next;
            }
        }
    }
    return count;
}

/* Write the TOKEN_FEATURES features that differ between candidates. Trained weights depend on their order and scale. */
static void write_token_features(const Phrases *phrases, const Search *search, const Continuation *next,
                                 const float *logits, float *features)
{
    const int32_t index = phrases->logit_indices[next->token];
    const float relative = index < 0 ? UNLISTED_LOGIT : fmaxf(logits[index] - phrases->max_logit, MIN_RELATIVE_LOGIT);
    *features++ = relative / 4;
    *features++ = portable_expf(relative);
    *features++ = index < 0;
    *features++ = portable_log1pf((float)next->match_length);
    *features++ = next->token == search->lookup_token;
    *features++ = (float)next->text_matches / (float)(search->text_matches + 1);
    *features++ = portable_log1pf((float)next->occurrences);
    *features++ = next->occurrences ? 1 / sqrtf((float)next->distance) : 0;
    *features++ = (phrases->surprisal[next->token] - 8) / 3;
    *features++ = portable_log1pf(next->similarity) / 2;
    *features++ = 2 * sqrtf(next->topic_score / (search->topic_score + 2));
    for (int order = 0; order < ORDERS; order++)
        *features++ = 2 * sqrtf((float)next->corpus_matches[order] / (float)(search->examined[order] + 1));
}
#define TOKEN_FEATURES (11 + ORDERS)

/* Find the candidates for the token after the chain, and store `tokens`, `features` and `max_logit` in `phrases`.
 *
 * logits[draft_vocab_size] and `head_logit` come from the network and its confidence head. text[length] holds the
 * tokens before the anchor. Returns the number of candidates, which is 0 if the largest logit or `head_logit` is not
 * finite, or if a length is out of range. */
EXPORT int64_t dspark_phrase_candidates(Phrases *phrases, const float *logits, const int64_t *text, int64_t length,
                                        const int64_t *chain, int64_t chain_length, double head_logit)
{
    Search search;
    Continuation *candidates[MAX_CANDIDATES];
    int32_t indices[NETWORK_CANDIDATES];
    int32_t top_count = 0;
    float values[NETWORK_CANDIDATES];
    find_top_logits(logits, phrases->draft_vocab_size, indices, values);
    if (!isfinite(values[0]) || !isfinite(head_logit) || length < 0 || chain_length < 1 ||
        chain_length > MAX_CHAIN_TOKENS)
        return 0;
    phrases->max_logit = values[0];
    search.continuation_count = 0;
    copy_text(phrases, &search, text, length, chain, chain_length);
    for (; top_count < NETWORK_CANDIDATES && indices[top_count] >= 0; top_count++)
        get_continuation(phrases, &search, phrases->draft_ids[indices[top_count]]);
    collect_statistics(phrases, &search);
    /* These features are the same for all candidates. */
    float position_features[FEATURES - TOKEN_FEATURES] = {
        1,
        chain_length > 1,
        chain_length > 2,
        (float)head_logit / 2,
        portable_log1pf(fminf(values[0] - values[1], -MIN_RELATIVE_LOGIT)),
        portable_log1pf((float)search.text_matches) / 2,
        portable_log1pf((float)search.longest_match),
        portable_log1pf(search.topic_score / (float)(1 + search.examined[1] + search.examined[2] + search.examined[3])),
        (phrases->surprisal[search.text[search.length - 1]] - 8) / 3,
    };
    for (int order = 0; order < ORDERS; order++)
        position_features[FEATURES - TOKEN_FEATURES - ORDERS + order] =
            portable_log1pf((float)search.total_matches[order]) / 3;
    const int32_t count = select_candidates(&search, top_count, candidates);
    for (int32_t i = 0; i < count; i++) {
        phrases->tokens[i] = candidates[i]->token;
        write_token_features(phrases, &search, candidates[i], logits, phrases->features + i * FEATURES);
        memcpy(phrases->features + i * FEATURES + TOKEN_FEATURES, position_features, sizeof position_features);
    }
    return count;
}

/* Compute one output of the MLP, which has one hidden layer with ReLU. */
MULTIVERSIONED static float run_mlp(const float *hidden_weights, const float *output_weights, const float *features)
{
    float hidden[HIDDEN] = {0};
    float sum = 0;
    for (int feature = 0; feature < FEATURES; feature++)
        for (int unit = 0; unit < HIDDEN; unit++)
            hidden[unit] += features[feature] * hidden_weights[feature * HIDDEN + unit];
    for (int unit = 0; unit < HIDDEN; unit++)
        sum += (hidden[unit] > 0 ? hidden[unit] : 0) * output_weights[unit];
    return sum;
}

/* Rescore the candidates' logits in place, and store the confidence of the best one in phrases->confidence_logit.
 *
 * Usually this returns -1. If the best candidate is outside the draft vocabulary, it has no logit to raise. It is then
 * returned as a forced token, provided that it leads the runner-up by more than `margin`.
 *
 * `is_sampled` is 0 for a nearly greedy request, and otherwise 1. See dspark_phrase_candidates() for the other
 * arguments. */
EXPORT int64_t dspark_phrase_rescore(Phrases *phrases, float *logits, const int64_t *text, int64_t length,
                                     const int64_t *chain, int64_t chain_length, double head_logit, int64_t is_sampled,
                                     double margin)
{
    const int64_t count = dspark_phrase_candidates(phrases, logits, text, length, chain, chain_length, head_logit);
    float best = -INFINITY;
    float runner_up = -INFINITY;
    int64_t winner = -1;
    for (int64_t i = 0; i < count; i++) {
        const int32_t index = phrases->logit_indices[phrases->tokens[i]];
        float logit = run_mlp(phrases->hidden_weights, phrases->output_weights + is_sampled * HIDDEN,
                              phrases->features + i * FEATURES);
        logit += index < 0 ? phrases->max_logit + UNLISTED_LOGIT : logits[index];
        if (index >= 0)
            logits[index] = logit;
        if (logit > best) {
            runner_up = best;
            best = logit;
            winner = i;
        } else if (logit > runner_up) {
            runner_up = logit;
        }
    }
    phrases->confidence_logit = (float)head_logit;
    if (winner < 0)
        return -1;
    const float lead = fminf(best - runner_up, -MIN_RELATIVE_LOGIT);
    phrases->confidence_logit = run_mlp(phrases->hidden_weights, phrases->output_weights + (2 + is_sampled) * HIDDEN,
                                        phrases->features + winner * FEATURES) +
                                phrases->lead_weights[is_sampled] * portable_log1pf(lead);
    return phrases->logit_indices[phrases->tokens[winner]] < 0 && lead > margin ? phrases->tokens[winner] : -1;
}
