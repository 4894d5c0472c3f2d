/* Products of rows in floats with a matrix in FP8 or bf16 that lies as its file has it, output by output.
 *
 * Lanes run along the inputs here, so nothing is reordered and a mapped file needs no second copy. Weights become
 * floats without loss. The two NaNs of FP8 count as +-480, and a scale of 2^-127 as zero.
 *
 * Invariant: a row's result has the same bits whatever rows it is computed with, and by however many threads.
 */
#include <stdatomic.h>

/* Outputs that share a piece of the rows, and the inputs of that piece: it stays in the first cache meanwhile. */
#define BAND 8
#define PIECE 1024

typedef struct {
    const stored_product *p;
    int64_t share; /* outputs that a thread takes at a time */
    _Atomic int64_t next;
} stored_task;

/* How many of `count` things a thread takes at a time: few enough that a slow thread does not hold up the others. */
INLINE int64_t helping(const crew *c, int64_t count, int64_t unit) { return up(count / (8 * c->threads) + 1, unit); }

/* 64 FP8 codes of each output as halves with the same fields, which are 1/256 of their values. They go through memory:
 * widening a half from there costs nothing beside the products, and from a register a quarter of their time. */
INLINE void stage_halves(const int outputs, const uint8_t *const w[4], int64_t first, shorts to[4][32 / LANES])
{
    UNROLLED for (int j = 0; j < outputs; j++) UNROLLED
        for (int v = 0; v < 32 / LANES; v++)
            to[j][v] = bytes_as_shorts(w[j] + first + 2 * LANES * v) << 7 & 0xbfff;
    __asm__("" : "+m"(*(char (*)[4 * 128]) to));
}

/* What those halves are multiplied with. */
INLINE floats tile_scale(const uint64_t side, const stored_matrix *m, uint64_t output, uint64_t input)
{
    const int32_t exponent = m->scales[output / side * m->scale_stride + input / side];
    return (floats)((ints){0} + (exponent << 23)) * 256.0f;
}

/* totals[o][r] += the products of the band's outputs from `first` on with R rows, over inputs `from` to `to`.
 * FP8: the side of its tiles, or 0 for bf16. A large tile scales its sums, and a small one its weights. */
INLINE void stored_rows(const int R, const int FP8, const stored_product *p, const float *x, int64_t first,
                        int64_t from, int64_t to, floats totals[BAND][TILE])
{
    /* Enough sums to keep the multipliers busy, and no more than there are registers. */
    const int together = R <= 2 ? 4 : 2, bytes = FP8 ? 1 : 2;
    const stored_matrix *m = &p->weight;
    const int64_t inputs = p->inputs, run = FP8 == STORED_TILE ? STORED_TILE : to - from;
    /* The next band is fetched meanwhile, in the order in which it lies. */
    const uint8_t *ahead = m->codes + (first + BAND) * m->stride + from * bytes * BAND;
    for (int o = 0; o < BAND; o += together) {
        const uint8_t *w[4];
        UNROLLED for (int j = 0; j < together; j++)
            w[j] = m->codes + least(first + o + j, p->outputs - 1) * m->stride;
        for (int64_t start = from; start < to; start += run) {
            floats sums[4][TILE];
            UNROLLED for (int j = 0; j < together; j++)
                EACH_ROW
                    sums[j][r] = (floats){0};
            for (int64_t line = start; line < start + run; line += 64 / bytes) {
                UNROLLED for (int j = 0; j < together; j++, ahead += 64)
                    __builtin_prefetch(ahead);
                shorts staged[4][32 / LANES];
                floats small[2];
                BOTH
                    small[h] = FP8 == BLOCK ? tile_scale(BLOCK, m, first, line + h * BLOCK) : all(1.0f);
                if (FP8)
                    stage_halves(together, w, line, staged);
                UNROLLED for (int step = 0; step < 64 / bytes; step += LANES) {
                    const int64_t i = line + step;
                    floats weights[4];
                    UNROLLED for (int j = 0; j < together; j++)
                        weights[j] = FP8 ? from_half((const char *)staged[j] + 2 * step) : from_bf16(w[j] + 2 * i);
                    UNROLLED for (int j = 0; j < together; j++)
                        if (FP8 == BLOCK)
                            weights[j] *= small[step / BLOCK];
                    EACH_ROW {
                        floats value = load(x + r * inputs + i);
                        KEEP(value);
                        UNROLLED for (int j = 0; j < together; j++)
                            sums[j][r] = fused(weights[j], value, sums[j][r]);
                    }
                }
            }
            const floats scale = FP8 == STORED_TILE ? tile_scale(STORED_TILE, m, first, start) : all(1.0f);
            UNROLLED for (int j = 0; j < together; j++)
                EACH_ROW
                    totals[o + j][r] = fused(sums[j][r], scale, totals[o + j][r]);
        }
    }
}

static void stored_band(const stored_product *p, int64_t first, int64_t row, int rows)
{
    floats totals[BAND][TILE];
    const float *x = p->x + row * p->inputs;
    for (int r = 0; r < rows; r++) UNROLLED
        for (int o = 0; o < BAND; o++)
            totals[o][r] = (floats){0};
    for (int64_t from = 0; from < p->inputs; from += PIECE) {
        const int64_t to = least(from + PIECE, p->inputs);
        if (p->weight.tile == STORED_TILE) {
            BY_ROWS(stored_rows, STORED_TILE, p, x, first, from, to, totals)
        } else if (p->weight.tile) {
            BY_ROWS(stored_rows, BLOCK, p, x, first, from, to, totals)
        } else {
            BY_ROWS(stored_rows, 0, p, x, first, from, to, totals)
        }
    }
    for (int r = 0; r < rows; r++)
        for (int o = 0; o < least(BAND, p->outputs - first); o++)
            p->y[(row + r) * p->outputs + first + o] = sum_of(totals[o][r]);
}

static void stored_work(void *context)
{
    stored_task *task = context;
    const stored_product *p = task->p;
    const int64_t tiles = up(p->rows, TILE) / TILE, even = up(p->rows, tiles) / tiles;
    for (int64_t start; (start = atomic_fetch_add(&task->next, task->share)) < p->outputs;)
        for (int64_t first = start; first < least(start + task->share, p->outputs); first += BAND)
            for (int64_t row = 0; row < p->rows; row += even)
                stored_band(p, first, row, (int)least(even, p->rows - row));
}

static void run_stored_product(const stored_product *p, const crew *c)
{
    if (p->rows)
        dspark_crew_run(c, stored_work, &(stored_task){p, helping(c, p->outputs, BAND), 0});
}
