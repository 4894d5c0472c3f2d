/* A member of the team that computes a pass: its view of the scratch memory, and its share of columns and rows. */
#include "attention.h"

/* Activations that are kept close to the core while weights pass by. */
#define CHUNK_BYTES (192 << 10)

typedef struct {
    int64_t slot, position;
} place;

typedef struct member member;
typedef void stage(const member *);

/* Rows of x to be normed: the `chosen` ones or all. `plain` gets the values too, unless it is NULL. */
typedef struct {
    const float *weight;
    int64_t count;
    const matrix *readers[4];
    const int32_t *chosen;
    float *plain;
} norming;

/* A member of the team: the stage at hand, and its view of the scratch memory. */
struct member {
    stage *work;
    int64_t layer, tap;
    enum { HEADS, MLP, STREAM } cut; /* what the ranks compute parts of, and gather next */
    int64_t part_floats;
    norming norm;
    const float *output_norm; /* of the product that is added to x next, or NULL */
    const network *net;
    const key_values *cache;
    const pass *pass;
    const tapped *tapped; /* NULL unless the pass makes a drafter's context rows */
    int number, members;
    /* shared */
    float *x;        /* [rows, hidden] */
    float *unnormed; /* [rows, hidden]: a product that waits for its `output_norm` */
    float *query;    /* [kv_heads, rows, heads of a group, head_dim] */
    float *parts;    /* [ranks, part_floats], each [rows, that rank's columns] */
    place *places;
    activations normed, attended, between;
    char *own_memory; /* of all members, `own_bytes` each */
    size_t own_bytes;
    /* its own */
    activations few_normed;
    float *line;    /* [hidden] */
    float *weights; /* of attention, a tile of rows */
};

static size_t lay_out_own(member *me, void *base)
{
    arena a = {.base = base};
    me->few_normed = take_rows(&a, TILE, me->net->hidden);
    me->line = take(&a, me->net->hidden * 4);
    me->weights = take(&a, TILE * stride_of(up(me->net->positions, COLUMNS)) * 4);
    return a.used;
}

INLINE range columns_of(const rank_group *g, int cut, int64_t rank)
{
    const int64_t *bounds = g->bounds + cut * (g->size + 1);
    return (range){bounds[rank], bounds[rank + 1]};
}

static int64_t widest_part(const rank_group *g, int cut)
{
    int64_t widest = 0;
    for (int64_t rank = 0; rank < g->size; rank++) {
        const range columns = columns_of(g, cut, rank);
        widest = columns.end - columns.begin > widest ? columns.end - columns.begin : widest;
    }
    return widest;
}

INLINE float *part_of(const member *me, int64_t rank, int64_t row)
{
    const range columns = columns_of(me->pass->group, me->cut, rank);
    return me->parts + rank * me->part_floats + row * (columns.end - columns.begin);
}

/* Values for the next product; in a group they are gathered first. */
INLINE void hand_on(const member *me, const activations *to, int64_t row, int64_t first, const float *x, int64_t count)
{
    if (me->pass->group)
        __builtin_memcpy(part_of(me, me->pass->group->rank, row) + first, x, (size_t)count * 4);
    else
        activate(to, row, first, x, count);
}

/* Returns the bytes that the team needs. */
static size_t lay_out(member *me, int members)
{
    const network *net = me->net;
    const pass *p = me->pass;
    arena a = {.base = p->scratch};
    me->x = take(&a, p->rows * net->hidden * 4);
    if (net->layers->attention_output_norm)
        me->unnormed = take(&a, p->rows * net->hidden * 4);
    me->query = take(&a, p->rows * net->heads * net->head_dim * 4);
    me->places = take(&a, p->rows * (int64_t)sizeof(place));
    me->normed = take_rows(&a, p->rows > p->logit_count ? p->rows : p->logit_count, net->hidden);
    me->attended = take_rows(&a, p->rows, net->layers->out.inputs);
    me->between = take_rows(&a, p->rows, me->tapped ? me->tapped->taps_to_hidden.inputs : net->layers->down.inputs);
    if (p->group) /* room for any cut, and for whole rows of the embedding */
        me->parts = take(&a, p->group->size * p->rows *
                                 (net->hidden + widest_part(p->group, HEADS) + widest_part(p->group, MLP)) * 4);
    me->own_bytes = lay_out_own(me, NULL);
    me->own_memory = take(&a, members * (int64_t)me->own_bytes);
    return a.used;
}

/* This member's part of `count` things, in whole units. */
INLINE range share_of(const member *me, int64_t count, int64_t unit)
{
    const int64_t units = up(count, unit) / unit;
    return (range){units * me->number / me->members * unit,
                   least(count, units * (me->number + 1) / me->members * unit)};
}

INLINE int64_t chunk_rows(int64_t inputs) { return up(CHUNK_BYTES / (3 * inputs) + 1, TILE); }

/* Runs its body for this member's outputs, `unit` at a time, and every tile of rows. It declares the three variables
 * that are named first: the first output, the tile's first row, and the number of its rows. */
#define EACH_TILE(column, row, rows, outputs, unit, all_rows, inputs)                                                  \
    const range mine = share_of(me, outputs, unit);                                                                    \
    for (int64_t first = 0, chunk = chunk_rows(inputs); first < (all_rows); first += chunk)                            \
        for (int64_t column = mine.begin; column < mine.end; column += (unit))                                         \
            for (int64_t row = first, rows; (rows = least(TILE, least(all_rows, first + chunk) - row)) > 0; row += TILE)

/* Memory would be idle between stages: the first weights of the next product travel meanwhile. */
INLINE void fetch_share(const member *me, const matrix *next, int64_t unit)
{
    const char *from = panel_at(next, share_of(me, next->outputs, unit).begin);
    for (int i = 0; i < AHEAD; i += 64)
        __builtin_prefetch(from + i, 0, 2);
}

/* out [all_rows, outputs rounded up to BLOCK] = a @ m^T, plus `base` of that shape unless it is NULL. */
static void multiply(const member *me, const matrix *m, const activations *a, int64_t all_rows, const float *base,
                     float *out)
{
    const int64_t width = up(m->outputs, BLOCK);
    EACH_TILE(column, row, rows, m->outputs, COLUMNS, all_rows, m->inputs) {
        tile_sums y;
        panel_product(m, column, a, row, (int)rows, y);
        for (int r = 0; r < rows; r++)
            BOTH {
                const int64_t i = (row + r) * width + column + h * LANES;
                store(out + i, base ? load(base + i) + y[r][h] : y[r][h]);
            }
    }
}
