/* Corrects a draft's logits by what followed the same tokens before: in the request's text, and in the target's answers
 * of the drafter's corpus. dspark/drafters/blocks/phrases.py says why, and owns all memory.
 *
 * The candidates of a position are the network's best tokens and those that followed. Each gets a row of features, and
 * a perceptron turns that into a change of its logit. The trainer fits the perceptron on the rows that this file makes.
 *
 * Invariants:
 *
 * - Tokens of a request are checked here; one outside the vocabulary matches nothing. The corpus is checked by the
 * caller.
 * - `slots` is all zero between calls.
 * - The work is bounded: by SEARCHED tokens of the text, and SAMPLES places of the corpus for each length of a match.
 */

#include <math.h>

#include "rows.h"

enum {
    ORDERS = 4,       /* tokens in a key of the corpus, 16 bits each, the latest in the highest */
    SAMPLES = 64,     /* of the places that match at one length */
    LEAST_SHARE = 16, /* a token that followed in fewer than one of so many is no candidate */
    NEARBY = 16,      /* tokens before a place, which tell whether it is about the same things as the text */
    SEARCHED = 4096,
    LONGEST_CHAIN = 64,
    LONGEST_MATCH = 8,
    BEST = 3,
    FROM_TEXT = 12,
    CANDIDATES = 32,
    FEATURES = 28,
    HIDDEN = 32,
    OUTPUTS = 4, /* the change of the logit in a cold and in a sampled text, then the belief in each */
    TALLIES = BEST + 2 * SAMPLES + ORDERS * SAMPLES
};
#define LOWEST (-16.0f)   /* of a logit, relative to the best, as a feature */
#define UNDRAFTED (-8.0f) /* the relative logit of a token outside the draft vocabulary */

typedef struct Phrases {
    const uint64_t *keys;                    /* [places], ascending */
    const int32_t *followers;                /* [places]: the token that followed each key */
    const int32_t *positions;                /* [places]: where that stands in `corpus`, at least NEARBY */
    const int32_t *corpus;                   /* `vocab` between answers */
    const float *rarity;                     /* [vocab + 1]: -log of a token's share of the corpus */
    const int32_t *draft_places, *draft_ids; /* [vocab], -1 outside the draft vocabulary; [draft_vocab] */
    const float *first, *second;             /* [FEATURES, HIDDEN], [OUTPUTS, HIDDEN] */
    const float *leads;                      /* [2]: what the winner's lead adds to each belief */
    uint16_t *slots;                         /* [vocab + 1]: 1 + the place of a token's tally, or 0 */
    float *topics;                           /* [vocab + 1], all zero between calls */
    int32_t *tokens;                         /* out [CANDIDATES] */
    float *features;                         /* out [CANDIDATES, FEATURES] */
    int64_t places, vocab, draft_vocab;
    float peak, belief; /* out */
} Phrases;

typedef struct {
    int32_t token, chosen;
    int32_t match, followed; /* in the text: the longest match that it followed, and after how many matches */
    int32_t said, distance;  /* in the text: how often it stands there, and how far back the last time */
    int32_t votes[ORDERS];
    float kinship, kindred; /* of the places where it followed: the nearest to the text's topic, and their weight */
} Tally;

typedef struct {
    int32_t text[SEARCHED + LONGEST_CHAIN], length;
    int32_t matches, longest, repeated; /* in the text; `repeated` followed the latest of the longest */
    int64_t found[ORDERS];
    int32_t sampled[ORDERS];
    float kindred;
    Tally tallies[TALLIES];
    int32_t count;
} Evidence;

int64_t phrase_vocabulary(const Phrases *p) { return p->vocab; }

static Tally *tally_of(Phrases *p, Evidence *e, int32_t token)
{
    if (!p->slots[token]) {
        e->tallies[e->count] = (Tally){.token = token};
        p->slots[token] = (uint16_t)++e->count;
    }
    return e->tallies + p->slots[token] - 1;
}

VECTOR static void best_of(const float *logits, int64_t length, int32_t *places, float *values)
{
    for (int i = 0; i < BEST; i++)
        places[i] = -1, values[i] = -INFINITY;
    for (int64_t from = 0; from < length; from += 64) {
        const int64_t to = from + 64 < length ? from + 64 : length;
        const float least = values[BEST - 1];
        int any = 0;
        for (int64_t at = from; at < to; at++)
            any |= logits[at] > least;
        for (int64_t at = from; any && at < to; at++) {
            int i = BEST - 1;
            if (!(logits[at] > values[i]))
                continue;
            for (; i && logits[at] > values[i - 1]; i--)
                values[i] = values[i - 1], places[i] = places[i - 1];
            values[i] = logits[at], places[i] = (int32_t)at;
        }
    }
}

static void read_text(const Phrases *p, Evidence *e, const int64_t *text, int64_t length, const int64_t *chain,
                      int64_t depth)
{
    const int64_t kept = length < SEARCHED ? length : SEARCHED;
    e->length = (int32_t)(kept + depth);
    for (int64_t i = 0; i < e->length; i++) {
        const int64_t token = i < kept ? text[length - kept + i] : chain[i - kept];
        e->text[i] = (int32_t)(token >= 0 && token < p->vocab ? token : p->vocab);
    }
}

/* From the end backwards, so that of equal matches the latest comes first. */
static void search_text(Phrases *p, Evidence *e)
{
    const int32_t *text = e->text, last = e->length - 1, unknown = (int32_t)p->vocab;
    e->matches = e->longest = 0, e->repeated = -1;
    for (int32_t at = last; at > 0 && text[last] != unknown; at--) {
        if (text[at - 1] != text[last] || text[at] == unknown)
            continue;
        int32_t match = 1;
        while (match < LONGEST_MATCH && match < at && text[at - 1 - match] == text[last - match] &&
               text[last - match] != unknown)
            match++;
        e->matches++;
        /* A longer match always finds room: there are only LONGEST_MATCH of them. */
        if (!p->slots[text[at]] && e->count >= SAMPLES && match <= e->longest)
            continue;
        Tally *tally = tally_of(p, e, text[at]);
        tally->followed++;
        if (match > tally->match)
            tally->match = match;
        if (match > e->longest)
            e->longest = match, e->repeated = text[at];
    }
}

static int64_t first_above(const uint64_t *keys, int64_t from, int64_t to, uint64_t key, int or_equal)
{
    while (from < to) {
        const int64_t middle = from + (to - from) / 2;
        __builtin_prefetch(keys + from + (to - from) / 4), __builtin_prefetch(keys + middle + (to - from) / 4);
        if (keys[middle] > key || (or_equal && keys[middle] == key))
            to = middle;
        else
            from = middle + 1;
    }
    return from;
}

static void weigh_place(const Phrases *p, Evidence *e, Tally *tally, int32_t position)
{
    float kinship = 0;
    for (int back = 3; back <= NEARBY; back++)
        kinship += p->topics[p->corpus[position - back]];
    const float weight = 1 + kinship * kinship / 16;
    tally->kinship = fmaxf(tally->kinship, kinship);
    tally->kindred += weight, e->kindred += weight;
}

static void search_corpus(Phrases *p, Evidence *e)
{
    int64_t from = 0, to = p->places;
    uint64_t key = 0;
    for (int order = 0; order < ORDERS; order++)
        e->found[order] = e->sampled[order] = 0;
    e->kindred = 0;
    for (int order = 0; order < ORDERS && order < e->length && from < to; order++) {
        const int32_t token = e->text[e->length - 1 - order], shift = 16 * (ORDERS - 1 - order);
        if (token == p->vocab)
            break;
        key |= (uint64_t)(token & 0xFFFF) << shift;
        from = first_above(p->keys, from, to, key, 1);
        to = first_above(p->keys, from, to, key | (((uint64_t)1 << shift) - 1), 0);
        const int64_t found = e->found[order] = to - from;
        const int32_t sampled = e->sampled[order] = (int32_t)(found < SAMPLES ? found : SAMPLES);
        int32_t followers[SAMPLES], positions[SAMPLES];
        /* A pass has emptied the caches: a loop of its own has all these reads under way at once. */
        for (int32_t i = 0; i < sampled; i++) {
            const int64_t place = from + (2 * i + 1) * found / (2 * sampled);
            followers[i] = p->followers[place], positions[i] = order ? p->positions[place] : NEARBY;
            __builtin_prefetch(p->slots + followers[i]);
            __builtin_prefetch(p->corpus + positions[i] - NEARBY), __builtin_prefetch(p->corpus + positions[i] - 3);
        }
        for (int32_t i = 0; i < sampled; i++) {
            Tally *tally = tally_of(p, e, followers[i]);
            tally->votes[order]++;
            if (order)
                weigh_place(p, e, tally, positions[i]);
        }
    }
}

static void gather(Phrases *p, Evidence *e)
{
    search_text(p, e);
    for (int32_t at = 0; at < e->length; at++)
        p->topics[e->text[at]] = fmaxf(p->rarity[e->text[at]] - 5, 0);
    search_corpus(p, e);
    for (int32_t at = 0; at < e->length; at++) {
        const int32_t slot = p->slots[e->text[at]];
        p->topics[e->text[at]] = 0;
        if (slot)
            e->tallies[slot - 1].said++, e->tallies[slot - 1].distance = e->length - at;
    }
    for (int32_t i = 0; i < e->count; i++)
        p->slots[e->tallies[i].token] = 0;
}

/* The surer a source, the earlier its tokens take their places. Returns how many there are. */
static int32_t choose(Evidence *e, int32_t best, Tally **chosen)
{
    int32_t count = 0;
    for (int source = 0; source < 3 + ORDERS; source++) {
        const int order = 2 + ORDERS - source, room = source < 3 ? BEST + FROM_TEXT : CANDIDATES;
        for (int32_t i = 0; i < e->count && count < room; i++) {
            Tally *t = e->tallies + i;
            const int wanted = source == 0  ? i < best || t->token == e->repeated
                               : source < 3 ? t->match >= 3 - source
                                            : t->votes[order] && t->votes[order] * LEAST_SHARE >= e->sampled[order];
            if (wanted && !t->chosen)
                t->chosen = 1, chosen[count++] = t;
        }
    }
    return count;
}

static void describe(const Phrases *p, const Evidence *e, const Tally *t, const float *logits, float *row)
{
    const int32_t place = p->draft_places[t->token];
    const float relative = place < 0 ? UNDRAFTED : fmaxf(logits[place] - p->peak, LOWEST);
    *row++ = relative / 4;
    *row++ = expf(relative);
    *row++ = place < 0;
    *row++ = log1pf((float)t->match);
    *row++ = t->token == e->repeated;
    *row++ = (float)t->followed / (float)(e->matches + 1);
    *row++ = log1pf((float)t->said);
    *row++ = t->said ? 1 / sqrtf((float)t->distance) : 0;
    *row++ = (p->rarity[t->token] - 8) / 3;
    *row++ = log1pf(t->kinship) / 2;
    *row++ = 2 * sqrtf(t->kindred / (e->kindred + 2));
    for (int order = 0; order < ORDERS; order++)
        *row++ = 2 * sqrtf((float)t->votes[order] / (float)(e->sampled[order] + 1));
}
#define OWN_FEATURES (11 + ORDERS)

/* Writes `tokens`, `features` and `peak`, and returns the number of candidates: none if no logit is finite.
 *
 * logits [draft_vocab]; text [length]: what stands before the anchor; chain [depth]: the anchor and the drafts so far;
 * head: the confidence head's logit. */
EXPORT int64_t dspark_phrase_candidates(Phrases *p, const float *logits, const int64_t *text, int64_t length,
                                        const int64_t *chain, int64_t depth, double head)
{
    Evidence e;
    Tally *chosen[CANDIDATES];
    int32_t places[BEST], best = 0;
    float values[BEST];
    best_of(logits, p->draft_vocab, places, values);
    if (!isfinite(values[0]) || !isfinite(head) || length < 0 || depth < 1 || depth > LONGEST_CHAIN)
        return 0;
    p->peak = values[0], e.count = 0;
    read_text(p, &e, text, length, chain, depth);
    for (; best < BEST && places[best] >= 0; best++)
        tally_of(p, &e, p->draft_ids[places[best]]);
    gather(p, &e);
    float shared[FEATURES - OWN_FEATURES] = {
        1,
        depth > 1,
        depth > 2,
        (float)head / 2,
        log1pf(fminf(values[0] - values[1], -LOWEST)),
        log1pf((float)e.matches) / 2,
        log1pf((float)e.longest),
        log1pf(e.kindred / (float)(1 + e.sampled[1] + e.sampled[2] + e.sampled[3])),
        (p->rarity[e.text[e.length - 1]] - 8) / 3,
    };
    for (int order = 0; order < ORDERS; order++)
        shared[FEATURES - OWN_FEATURES - ORDERS + order] = log1pf((float)e.found[order]) / 3;
    const int32_t count = choose(&e, best, chosen);
    for (int32_t i = 0; i < count; i++) {
        p->tokens[i] = chosen[i]->token;
        describe(p, &e, chosen[i], logits, p->features + i * FEATURES);
        memcpy(p->features + i * FEATURES + OWN_FEATURES, shared, sizeof shared);
    }
    return count;
}

VECTOR static float perceive(const float *first, const float *second, const float *row)
{
    float hidden[HIDDEN] = {0}, sum = 0;
    for (int feature = 0; feature < FEATURES; feature++)
        for (int unit = 0; unit < HIDDEN; unit++)
            hidden[unit] += row[feature] * first[feature * HIDDEN + unit];
    for (int unit = 0; unit < HIDDEN; unit++)
        sum += (hidden[unit] > 0 ? hidden[unit] : 0) * second[unit];
    return sum;
}

/* Corrects `logits` and writes `belief`. Returns the token to draft outright, which is one outside the draft vocabulary
 * that leads by more than `margin`, or -1. sampled: 0 or 1. The other arguments are those above. */
EXPORT int64_t dspark_phrase_correct(Phrases *p, float *logits, const int64_t *text, int64_t length,
                                     const int64_t *chain, int64_t depth, double head, int64_t sampled, double margin)
{
    const int64_t count = dspark_phrase_candidates(p, logits, text, length, chain, depth, head);
    float best = -INFINITY, second = -INFINITY;
    int64_t winner = -1;
    for (int64_t i = 0; i < count; i++) {
        const int32_t place = p->draft_places[p->tokens[i]];
        float logit = perceive(p->first, p->second + sampled * HIDDEN, p->features + i * FEATURES);
        logit += place < 0 ? p->peak + UNDRAFTED : logits[place];
        if (place >= 0)
            logits[place] = logit;
        if (logit > best)
            second = best, best = logit, winner = i;
        else if (logit > second)
            second = logit;
    }
    p->belief = (float)head;
    if (winner < 0)
        return -1;
    const float lead = fminf(best - second, -LOWEST);
    p->belief = perceive(p->first, p->second + (2 + sampled) * HIDDEN, p->features + winner * FEATURES) +
                p->leads[sampled] * log1pf(lead);
    return p->draft_places[p->tokens[winner]] < 0 && lead > margin ? p->tokens[winner] : -1;
}
