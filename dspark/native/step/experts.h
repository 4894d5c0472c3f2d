/* The routed experts of a layer, from their FP4 codes as the file has them. Each is read once for all its rows.
 *
 * Twice an FP4 value is an integer from -12 to 12, so products are integers within a block of 32 inputs. Activations
 * have 16 bits there, as a high and a low byte, because all these processors multiply bytes; some want the weights
 * without a sign, so those are raised by 12, and what that adds is taken off again.
 *
 * Invariant: a row's result has the same bits whatever rows it is computed with, and by however many threads.
 */
#include "stored_products.h"

#define RAISE 12
/* The largest code whose low byte, taken with a sign, leaves a high byte that fits too. */
#define LARGEST_CODE (127 * 256 + 127)

/* Two vectors of codes are taken at a time and dealt anew, so that a lane has 16 inputs of one block and their sum is
 * scaled once. Its word in the first vector has 8 of them, the even inputs in the low halves of its bytes. */
#define SPLIT_INPUTS (16 * LANES)
#define BLOCK_OF(lane) ((lane) / 4 + (lane) % 4 / 2 * (LANES / 4))

/* The activations that meet those. */
typedef struct {
    int8_t high[4][4 * LANES], low[4][4 * LANES]; /* even and odd inputs of the first vector, then of the second */
    int32_t excess[LANES];
    float scale[LANES];
} split;

static void split_block(split *row, int64_t first, const float *x)
{
    split *to = row + first / SPLIT_INPUTS;
    const int block = first % SPLIT_INPUTS / BLOCK;
    const float top = magnitude(x, BLOCK), inverse = top > TINY ? LARGEST_CODE / top : 0;
    int16_t codes[BLOCK];
    UNROLLED for (int i = 0; i < BLOCK; i += LANES)
        to_shorts(codes + i, nearest(load(x + i) * inverse));
    BOTH {
        const int lane = block % (LANES / 4) * 4 + block / (LANES / 4) * 2 + h;
        int32_t sum = 0;
        UNROLLED for (int i = 0; i < 16; i++) {
            const int32_t code = codes[i / 8 * 16 + 8 * h + i % 8];
            to->high[i / 8 * 2 + i % 2][4 * lane + i % 8 / 2] = (int8_t)((code + 128) >> 8);
            to->low[i / 8 * 2 + i % 2][4 * lane + i % 8 / 2] = (int8_t)code;
            sum += code;
        }
        to->excess[lane] = RAISE * sum;
        to->scale[lane] = top * (0.5f / LARGEST_CODE);
    }
}

typedef struct {
    const uint8_t *codes, *scales;
} fp4_output;

INLINE fp4_output output_of(const stored_matrix *m, int64_t output)
{
    return (fp4_output){m->codes + output * m->stride, m->scales + output * m->scale_stride};
}

/* sums[r] += the products of one output with R rows, over the inputs of split number `at`. */
INLINE void add_split(const int R, fp4_output w, const split *const rows[2], int64_t at, floats sums[2])
{
    /* Of the codes 0 to 15, twice the value plus RAISE; once for each 16 bytes of a vector. */
#define RAISED_VALUES 12, 13, 14, 15, 16, 18, 20, 24, 12, 11, 10, 9, 8, 6, 4, 0
    static const uint8_t values[64] = {RAISED_VALUES, RAISED_VALUES, RAISED_VALUES, RAISED_VALUES};
#define SCALE_OF(lane) BLOCK_OF(lane), 128, 128, 128
#define SCALES_OF(lane) SCALE_OF(lane), SCALE_OF(lane + 1), SCALE_OF(lane + 2), SCALE_OF(lane + 3)
    static const uint8_t scale_places[64] = {SCALES_OF(0), SCALES_OF(4), SCALES_OF(8), SCALES_OF(12)};
    const uint8_t *codes = w.codes + at * (SPLIT_INPUTS / 2);
    fetch((const char *)codes + AHEAD / 2, SPLIT_INPUTS / 2);
    const ints a = (ints)load(codes), b = (ints)load(codes + 4 * LANES);
    const ints dealt[2] = {first_longs(a, b), second_longs(a, b)};
    ints high[2] = {{0}}, low[2] = {{0}};
    UNROLLED for (int i = 0; i < 4; i++) {
        const ints weights = look_up((ints)load(values), dealt[i / 2] >> i % 2 * 4 & 0x0f0f0f0f);
        EACH_ROW {
            high[r] = add_bytes(high[r], weights, (ints)load(rows[r][at].high[i]));
            low[r] = add_bytes(low[r], weights, (ints)load(rows[r][at].low[i]));
        }
    }
    uint64_t exponents = 0;
    memcpy(&exponents, w.scales + at * (SPLIT_INPUTS / BLOCK), SPLIT_INPUTS / BLOCK);
    const ints everywhere = LANES == 16 ? (ints)(exponents + (longs){0}) : repeated(&exponents);
    const floats scale = (floats)(look_up(everywhere, (ints)load(scale_places)) << 23);
    EACH_ROW {
        const ints sum = finish_bytes(high[r]) * 256 + finish_bytes(low[r]) - (ints)load(rows[r][at].excess);
        sums[r] = fused(as_floats(sum), scale * load(rows[r][at].scale), sums[r]);
    }
}

/* y[h][r] = the product of output w[h] with row r. Two streams keep more lines under way than one. */
INLINE void fp4_rows(const int R, const fp4_output w[2], const split *const rows[2], int64_t inputs, float y[2][2])
{
    const fp4_output outputs[2] = {w[0], w[1]};
    const split *const x[2] = {rows[0], rows[R - 1]};
    floats sums[2][2] = {{{0}}};
    for (int64_t at = 0; at < inputs / SPLIT_INPUTS; at++)
        BOTH {
            add_split(R, outputs[h], x, at, sums[h]);
            __asm__("" ::: "memory"); /* activations are read again: kept for the second output they would spill */
        }
    BOTH
        EACH_ROW
            y[h][r] = sum_of(sums[h][r]);
}

static void fp4_product(int count, const fp4_output w[2], const split *const rows[2], int64_t inputs, float y[2][2])
{
    BOTH
        fetch((const char *)w[h].scales + AHEAD / 8, 128);
    if (count == 1)
        fp4_rows(1, w, rows, inputs, y);
    else
        fp4_rows(2, w, rows, inputs, y);
}

/* A choice is a place in `chosen`. Those of held experts are sorted by expert, and `between` is in that order. */
typedef struct {
    const experts *e;
    const routed *asked;
    int64_t *choices, *ends; /* of expert i: choices[ends[i]] to choices[ends[i + 1]] */
    int64_t *used, used_count;
    split *rows, *between;
    int64_t share;
    _Atomic int64_t next;
} expert_task;

static void sort_choices(expert_task *t)
{
    const int64_t count = t->e->count, places = t->asked->rows * t->asked->k;
    memset(t->ends, 0, (size_t)(count + 2) * sizeof *t->ends);
    for (int placing = 0; placing < 2; placing++) {
        for (int64_t place = 0; place < places; place++) {
            const uint64_t held = (uint64_t)t->asked->chosen[place] - (uint64_t)t->e->first;
            if (held < (uint64_t)count && placing)
                t->choices[t->ends[held + 1]++] = place;
            else if (held < (uint64_t)count)
                t->ends[held + 2]++;
        }
        for (int64_t i = 0; i < count && !placing; i++) {
            if (t->ends[i + 2])
                t->used[t->used_count++] = i;
            t->ends[i + 2] += t->ends[i + 1];
        }
    }
}

/* A block of the activations between an expert's matrices, for `count` choices from `at` on. */
static void expand_block(const expert_task *t, const stored_matrix *m, int64_t first, int64_t at, int count)
{
    const experts *e = t->e;
    const split *rows[2] = {0};
    float gates[2][BLOCK], ups[2][BLOCK], y[2][2];
    for (int r = 0; r < count; r++)
        rows[r] = t->rows + t->choices[at + r] / t->asked->k * (e->width / SPLIT_INPUTS);
    for (int o = 0; o < BLOCK; o++) {
        fp4_product(count, (fp4_output[]){output_of(m, first + o), output_of(m + 1, first + o)}, rows, e->width, y);
        for (int r = 0; r < count; r++)
            gates[r][o] = y[0][r], ups[r][o] = y[1][r];
    }
    const floats lowest = all((float)-e->limit);
    for (int r = 0; r < count; r++) {
        for (int o = 0; o < BLOCK; o += LANES) {
            const floats gate = -larger(lowest, -load(gates[r] + o));
            const floats limited = larger(lowest, -larger(lowest, -load(ups[r] + o)));
            store(gates[r] + o, gate / (exponential(-gate) + 1.0f) * limited);
        }
        split_block(t->between + (at + r) * (e->inner / SPLIT_INPUTS), first, gates[r]);
    }
}

static void expand_experts(void *context)
{
    expert_task *t = context;
    const int64_t inner = t->e->inner;
    for (int64_t start; (start = atomic_fetch_add(&t->next, STORED_TILE)) < t->used_count * inner;) {
        const int64_t held = t->used[start / inner], end = t->ends[held + 1];
        for (int64_t first = start % inner; first < start % inner + STORED_TILE; first += BLOCK)
            for (int64_t at = t->ends[held]; at < end; at += 2)
                expand_block(t, t->e->matrices + 3 * held, first, at, (int)least(2, end - at));
    }
}

/* Adds what one expert gives to outputs `first` and `second` of its rows. */
static void add_outputs(const expert_task *t, int64_t held, int64_t first, int64_t second)
{
    const experts *e = t->e;
    const stored_matrix *down = e->matrices + 3 * held + 2;
    const fp4_output w[2] = {output_of(down, first), output_of(down, second)};
    const int64_t length = e->inner / SPLIT_INPUTS, end = t->ends[held + 1];
    for (int64_t at = t->ends[held]; at < end; at += 2) {
        const int count = (int)least(2, end - at);
        float y[2][2];
        fp4_product(count, w, (const split *[]){t->between + at * length, t->between + (at + 1) * length}, e->inner, y);
        for (int r = 0; r < count; r++) {
            const int64_t place = t->choices[at + r];
            float *row = t->asked->y + place / t->asked->k * e->width;
            row[first] += t->asked->weights[place] * y[0][r];
            row[second] += t->asked->weights[place] * y[1][r];
        }
    }
}

/* A thread owns some outputs of all rows, and adds the experts to them in ascending order. */
static void contract_experts(void *context)
{
    expert_task *t = context;
    for (int64_t start; (start = atomic_fetch_add(&t->next, t->share)) < t->e->width;) {
        const int64_t half = least(t->share, t->e->width - start) / 2;
        for (int64_t i = 0; i < t->used_count; i++)
            for (int64_t output = start; output < start + half; output++)
                add_outputs(t, t->used[i], output, output + half);
    }
}

static size_t run_experts(const experts *e, const routed *asked, const crew *c)
{
    const int64_t places = asked->rows * asked->k, length = e->width / SPLIT_INPUTS;
    arena a = {.base = asked->scratch};
    expert_task t = {.e = e, .asked = asked, .share = helping(c, e->width, BLOCK)};
    t.choices = take(&a, places * 8);
    t.ends = take(&a, (e->count + 2) * 8);
    t.used = take(&a, e->count * 8);
    t.rows = take(&a, asked->rows * length * (int64_t)sizeof(split));
    t.between = take(&a, places * (e->inner / SPLIT_INPUTS) * (int64_t)sizeof(split));
    if (a.used > (size_t)asked->scratch_bytes)
        return a.used;
    sort_choices(&t);
    for (int64_t row = 0; row < asked->rows; row++)
        for (int64_t first = 0; first < e->width; first += BLOCK) {
            split_block(t.rows + row * length, first, asked->x + row * e->width + first);
            memset(asked->y + row * e->width + first, 0, BLOCK * sizeof(float));
        }
    dspark_crew_run(c, expand_experts, &t);
    t.next = 0;
    dspark_crew_run(c, contract_experts, &t);
    return 0;
}
