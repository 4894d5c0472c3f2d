/* A member of the team that computes a pass: its view of the scratch memory, and its share of columns and rows. */
#include "claims.h"
#include "waiting.h"

/* Activations that are kept close to the core while weights pass by. */
#define CHUNK_BYTES (192 << 10)
/* So many rows go through a panel of a recurrent state in one run. */
#define DELTA_ROWS 8
/* Members share the spans of a segment with up to so many rows. A longer one has queries enough for all. */
#define DECODED_ROWS 16
/* The indexer scores the blocks for so many rows at a time, which bounds the memory of their scores. */
#define SELECTING_ROWS 32

typedef struct {
    int64_t slot, position;
} place;

/* The first of the largest logits of a row, among those that a member has computed. */
typedef struct {
    float logit;
    int32_t token;
} peak;

/* Rows that go through one expert together. They are `count` choices from `first` on, and lie from row `between` on,
 * where a tile begins, in the activations between the expert's products. */
typedef struct {
    int64_t expert, first, count, between;
} batch;

/* Which experts the rows of a pass have chosen in the layer at hand. Choice c is one of row c / active_experts. */
typedef struct {
    float *scores;    /* [rows, experts rounded up to BLOCK] */
    int32_t *experts; /* of each choice; -1 for one that another rank holds */
    float *weights;   /* of each choice */
    int32_t *choices; /* ordered by expert */
    int32_t *ends;    /* of each expert's among them */
    batch *batches;
    int64_t batch_count;
    activations between;
    float *outputs; /* [choices, hidden] */
} routing;

/* The buffers of a network with several residual streams, see streams.h. */
typedef struct {
    float *values;        /* [rows, streams, hidden] */
    float *norm_scales;   /* [rows, streams]: the inverse of each stream's root mean square */
    float *low_rank;      /* [rows, streams, rank]: what each stream contributes to the mixer's first product */
    float *inject_scores; /* [rows, stream that is read, stream that is written] */
    float *mixed;         /* [rows, hidden]: the mixer's output */
} stream_buffers;

/* Which blocks the rows of a pass attend to in the layer at hand, see indexer.h. */
typedef struct {
    int needs_queries; /* 0 if no row has to choose */
    float *queries;    /* [rows, heads, head_dim] */
    range rows;        /* whose blocks are being scored */
    float *scores;     /* [those rows, score_stride] */
    int64_t score_stride;
    int32_t *blocks; /* [rows, selected_blocks] in ascending order; only for rows that drop any */
} block_selection;

typedef struct member member;
typedef void stage(const member *);

/* Rows of `sublayer_input` to be normed, or without a `weight` to be taken as they are: the `chosen` ones or all.
 * `plain` gets the values too, unless it is NULL. */
typedef struct {
    const float *weight;
    int64_t count;
    const matrix *readers[5];
    const int32_t *chosen;
    float *plain;
} norming;

/* An all-reduce of the compact exchange, which adds `scale` times the sum over all ranks to the residual stream. */
typedef struct {
    int64_t code_bytes;
    float scale;
    const float *norm; /* of the sum before it is added, or NULL */
    /* NULL, unless the routed and the shared experts have separate sums, which these norm before they are joined */
    const float *routed_norm, *shared_norm;
} reduction;

/* A member of the team: the stage at hand, and its view of the scratch memory. */
struct member {
    stage *work;
    board board;
    int64_t layer, tap;
    enum { HEADS, MLP, STREAM } cut; /* what the ranks compute parts of, and gather next */
    int64_t part_floats;
    reduction reduction;
    int64_t slice_start; /* the row of the whole pass at which `x` and `pass` begin, see `run_slices` */
    int overlaps;        /* 1: other slices are computed while this one's sums travel */
    int kernels_differ;  /* 1: the ranks use different instruction sets, see `compare_kernels` */
    norming norm;
    const mixer *mixer;
    const float *output_norm; /* of the product that is added to x next, or NULL */
    const network *net;
    const key_values *cache;
    const pass *pass;
    const tapped *tapped;   /* NULL unless the pass makes a drafter's context rows */
    const crew *crew;       /* NULL where the process's own team works */
    int number, members;    /* of this stage */
    int threads;            /* of the pass */
    int64_t *working_since; /* NULL unless the member is slowed */
    /* shared */
    float *x;               /* [rows, hidden] */
    float *unnormed;        /* [rows, hidden]: a product that waits for its `output_norm` */
    float *own_inputs;      /* [rows, layers, their width] */
    float *query;           /* [kv_heads, rows, heads of a group, head_dim] */
    float *projected;       /* [rows, outputs]: attention's gate, or see delta_net.h */
    float *parts;           /* [ranks, part_floats], each [rows, that rank's columns] */
    char *encoded_sums;     /* for each slice [ranks, its rows, a row's encoded sums] */
    float *rounding_errors; /* [rows, hidden]: what this rank's 8-bit sums still owe the residual stream */
    place *places;
    peak *peaks;             /* [threads, logit_count] */
    char *partials;          /* of each query and span of the segments whose spans are shared */
    _Atomic int *spans_done; /* of a bundle of such queries, at its first partial's index; 0 between stages */
    int64_t partial_count, widest_head;
    activations normed, attended, between;
    routing routes;
    stream_buffers streams;
    block_selection selection;
    char *own_memory; /* of all members, `own_bytes` each */
    size_t own_bytes;
    int64_t widest; /* inputs of any matrix */
    /* its own */
    activations few_normed;
    activations gathered;  /* the normed rows of a batch, or the inputs of a chunk in a mixer */
    common_scale *commons; /* of a chunk or a batch */
    float *line;           /* room for a row of any embedding */
    float *weights;        /* of attention: a bundle of queries, or in sparse attention the heads of one */
    char *own_partials;    /* [2, that many]: of the spans so far, and of the next */
    float *delta_rows;     /* [DELTA_ROWS, query, key and value of one head] */
    float *delta_state;    /* of one head, ahead of the slot's */
};

INLINE int64_t chunk_rows(int64_t inputs) { return up(CHUNK_BYTES / (3 * inputs) + 1, TILE); }

INLINE int64_t streams_width(const network *net) { return net->stream_count * net->hidden; }

/* The rows that attention, the MLP and the head read, before any norm. */
INLINE const float *sublayer_input(const member *me, int64_t row)
{
    return (me->net->stream_count ? me->streams.mixed : me->x) + row * me->net->hidden;
}

INLINE const segment *segment_of(const member *me, int64_t row)
{
    const segment *s = me->pass->segments;
    while (row >= s->first_row + s->count)
        s++;
    return s;
}

static size_t lay_out_own(member *me, void *base)
{
    arena a = {.base = base};
    me->few_normed = take_whole_rows(&a, TILE, me->net->hidden);
    if (me->net->expert_count || me->net->stream_count)
        me->gathered = take_whole_rows(&a, chunk_rows(me->net->hidden), me->net->hidden);
    if (WEAVES) /* no chunk of any width has more numbers than these */
        me->commons = take(&a, (CHUNK_BYTES / 3 + chunk_rows(me->net->hidden) * me->widest) / (TILE * SUPER) *
                                   (int64_t)sizeof(common_scale));
    me->line = take(&a, greater(me->net->hidden, me->net->own_inputs_embedding.inputs) * 4);
    const int64_t queries = me->net->sparse.layers ? me->net->heads : BUNDLE;
    me->weights = take(&a, queries * stride_of(SPAN) * 4);
    me->own_partials = take(&a, 2 * queries * partial_bytes(me->widest_head));
    me->delta_rows = take(&a, DELTA_ROWS * (2 * me->net->delta.key_dim + me->net->delta.value_dim) * 4);
    me->delta_state = take(&a, me->net->delta.key_dim * me->net->delta.value_dim * 4);
    return a.used;
}

INLINE void copy_range(float *to, const float *from, range part)
{
    memcpy(to + part.begin, from + part.begin, (size_t)(part.end - part.begin) * 4);
}

INLINE int ranks_gather(const member *me) { return me->pass->group && !me->pass->group->code_bytes; }
INLINE int ranks_reduce(const member *me) { return me->pass->group && me->pass->group->code_bytes; }

/* The size of one row's sum in the compact exchange, and the most that any all-reduce sends for a row. */
INLINE int64_t sum_bytes(int64_t hidden, int64_t code_bytes) { return hidden / BLOCK * (2 + BLOCK * code_bytes); }
INLINE int64_t max_row_bytes(int64_t hidden) { return 2 * sum_bytes(hidden, 2); }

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

/* Values for the next product; ranks may have to gather them first. */
INLINE void hand_on(const member *me, const activations *to, int64_t row, int64_t first, const float *x, int64_t count)
{
    if (ranks_gather(me))
        __builtin_memcpy(part_of(me, me->pass->group->rank, row) + first, x, (size_t)count * 4);
    else
        activate(to, row, first, x, count);
}

static routing take_routes(arena *a, const network *net, int64_t rows)
{
    const int64_t choices = rows * net->active_experts, width = net->layers->experts.down.inputs;
    const int64_t used = least(choices, net->expert_count);
    routing r = {.scores = take(a, rows * up(net->expert_count, BLOCK) * 4)};
    r.experts = take(a, choices * 4);
    r.weights = take(a, choices * 4);
    r.choices = take(a, choices * 4);
    r.ends = take(a, net->expert_count * 4);
    r.batches = take(a, (used + choices / TILE) * (int64_t)sizeof(batch));
    r.between = take_rows(a, choices + used * TILE, width);
    r.outputs = take(a, choices * net->hidden * 4);
    return r;
}

static stream_buffers take_streams(arena *a, const network *net, int64_t rows)
{
    const int64_t streams = rows * net->stream_count;
    stream_buffers buffers = {.values = take(a, streams * net->hidden * 4)};
    buffers.norm_scales = take(a, streams * 4);
    buffers.low_rank = take(a, rows * net->last_mixer.down.outputs * 4);
    buffers.inject_scores = take(a, streams * net->stream_count * 4);
    buffers.mixed = take(a, rows * net->hidden * 4);
    return buffers;
}

/* The scores' memory grows in steps of this many blocks, because each growth maps all scratch memory anew. */
#define SCORES_GROWTH 4096

static block_selection take_selection(arena *a, const sparse_sizes *sizes, const pass *p)
{
    int64_t longest = 0;
    for (const segment *s = p->segments; s < p->segments + p->segment_count; s++)
        longest = greater(longest, s->start + s->count);
    block_selection selection = {.score_stride = stride_of(up(longest / sizes->block_positions, SCORES_GROWTH))};
    selection.queries = take(a, p->rows * sizes->heads * sizes->head_dim * 4);
    selection.scores = take(a, least(p->rows, SELECTING_ROWS) * selection.score_stride * 4);
    selection.blocks = take(a, p->rows * sizes->selected_blocks * 4);
    return selection;
}

/* Return the number of partials that members share in any layer's attention. */
static int64_t count_partials(const network *net, const pass *p)
{
    if (net->sparse.layers) {
        const int64_t max_positions = (net->sparse.selected_blocks + 1) * net->sparse.block_positions;
        return p->rows <= DECODED_ROWS ? p->rows * net->heads * (up(max_positions, SPARSE_SPAN) / SPARSE_SPAN) : 0;
    }
    int64_t count = 0;
    for (const segment *s = p->segments; s < p->segments + p->segment_count; s++)
        if (s->count <= DECODED_ROWS && s->start + s->count > SPAN)
            count += s->count * net->heads * spans_of((range){0, s->start + s->count}).end;
    return count;
}

/* In a layer with the delta rule, a row of `projected` has the outputs of qkv, b, a and z, each in whole panels. */
typedef struct {
    int64_t b, a, z, width;
} delta_columns;

INLINE delta_columns columns_in(const delta_layer *d)
{
    const int64_t b = d->qkv.outputs, heads = up(d->b.outputs, BLOCK);
    return (delta_columns){b, b + heads, b + 2 * heads, b + 2 * heads + d->z.outputs};
}

/* An MTP head joins each stream of a row with that row's embedding. */
INLINE int64_t joined_rows(const member *me) { return me->pass->rows * greater(1, me->net->stream_count); }

/* Returns the bytes that the team needs. */
static size_t lay_out(member *me, int threads)
{
    const network *net = me->net;
    const pass *p = me->pass;
    arena a = {.base = p->scratch};
    me->threads = threads;
    me->board = take_board(&a, threads);
    me->x = take(&a, p->rows * net->hidden * 4);
    int64_t attended = 0, projected = 0, between = me->tapped ? me->tapped->taps_to_hidden.inputs : net->join.inputs;
    for (const layer *at = net->layers; at < net->layers + net->layer_count; at++) {
        attended = greater(attended, at->out.inputs);
        me->widest_head = greater(me->widest_head, at->head_dim);
        projected = greater(projected, greater(at->attention_gate.outputs, columns_in(&at->delta).width));
        between = greater(between, greater(at->down.inputs, at->own_input_out.inputs));
    }
    projected = greater(projected, net->ngrams.key.outputs);
    between = greater(between, net->ngrams.key.inputs);
    me->unnormed = take(&a, p->rows * net->hidden * 4);
    me->own_inputs = take(&a, p->rows * net->own_inputs_projection.outputs * 4);
    me->query = take(&a, p->rows * attended * 4);
    me->projected = take(&a, p->rows * projected * 4);
    me->places = take(&a, p->rows * (int64_t)sizeof(place));
    me->peaks = take(&a, threads * p->logit_count * (int64_t)sizeof(peak));
    me->normed = take_whole_rows(&a, p->rows > p->logit_count ? p->rows : p->logit_count, net->hidden);
    me->attended = take_rows(&a, p->rows, attended);
    me->between = take_rows(&a, net->join.outputs ? joined_rows(me) : p->rows, between);
    if (net->stream_count)
        me->streams = take_streams(&a, net, p->rows);
    if (net->sparse.layers)
        me->selection = take_selection(&a, &net->sparse, p);
    if (net->expert_count)
        me->routes = take_routes(&a, net, p->rows);
    if (ranks_reduce(me)) {
        me->encoded_sums = take(&a, p->group->size * p->rows * max_row_bytes(net->hidden));
        me->rounding_errors = take(&a, p->rows * net->hidden * 4);
        if (net->stream_count) /* for `adopt_leaders_scores` */
            me->parts = take(&a, p->group->size * p->rows * up(net->expert_count, BLOCK) * 4);
    }
    if (ranks_gather(me)) /* room for any cut, and for whole rows of the embedding */
        me->parts = take(&a, p->group->size * p->rows *
                                 (net->hidden + widest_part(p->group, HEADS) + widest_part(p->group, MLP)) * 4);
    me->partial_count = count_partials(net, p);
    me->partials = take(&a, me->partial_count * partial_bytes(me->widest_head));
    me->spans_done = take(&a, me->partial_count * (int64_t)sizeof *me->spans_done);
    me->widest = greater(greater(net->hidden, attended), greater(between, me->routes.between.inputs));
    me->own_bytes = lay_out_own(me, NULL);
    me->own_memory = take(&a, threads * (int64_t)me->own_bytes);
    return a.used;
}

/* A member's part of `count` things, in whole units. The caller, who begins first, never has a smaller one. */
INLINE range nth_share(int number, int members, int64_t count, int64_t unit)
{
    const int64_t units = up(count, unit) / unit;
    const int64_t begin = (units * number + members - 1) / members,
                  end = (units * (number + 1) + members - 1) / members;
    return (range){least(count, begin * unit), least(count, end * unit)};
}

INLINE range share_of(const member *me, int64_t count, int64_t unit)
{
    return nth_share(me->number, me->members, count, unit);
}

/* A member's way through a stage, piece by piece: `unit` outputs for a chunk of rows. Once for each stage. */
typedef struct {
    int64_t outputs, unit, all_rows, chunk;
    int64_t longest_run;          /* short where pieces differ in their work */
    int batched;                  /* 1: the outputs are those of all batches, one after the other */
    int ahead;                    /* of the member lies the share at hand */
    int64_t begin, units, pieces; /* of that share; no units until it is looked at */
    range run;                    /* its pieces that are claimed and not begun */
    int64_t column, first_row, end_row;
} walk;

#define ANY_RUN INT64_MAX

/* Reading an expert takes about as long as computing this many more rows. */
#define READING_ROWS 2

/* Where a member's share begins if each batch has `pieces`. Shares are of equal work, and a popular expert has many
 * times the rows of another. */
static int64_t first_piece(const member *me, int number, int64_t pieces)
{
    const routing *r = &me->routes;
    const int64_t total = r->ends[me->net->expert_count - 1] + READING_ROWS * r->batch_count;
    int64_t before = total * pieces * number / me->members, at = 0;
    for (int64_t work; at < r->batch_count; before -= work * pieces, at++)
        if (before < (work = r->batches[at].count + READING_ROWS) * pieces)
            return at * pieces + before / work;
    return at * pieces;
}

INLINE range owned(const member *me, const walk *w, int owner)
{
    if (!w->batched)
        return nth_share(owner, me->members, w->outputs, w->unit);
    const int64_t pieces = w->outputs / w->unit / me->routes.batch_count;
    return (range){first_piece(me, owner, pieces) * w->unit, first_piece(me, owner + 1, pieces) * w->unit};
}

/* A slowed member waits as long as it has worked. */
INLINE void lag(const member *me)
{
    if (!me->working_since)
        return;
    const int64_t until = 2 * now_ns() - *me->working_since;
    while ((*me->working_since = now_ns()) < until)
        ;
}

static int next_run(const member *me, walk *w)
{
    for (; w->ahead < me->members; w->ahead = next_open(&me->board, me->members, me->number, w->ahead + 1)) {
        const int owner = owner_at(me->members, me->number, w->ahead);
        if (!w->units) {
            const range share = owned(me, w, owner);
            w->begin = share.begin, w->units = (share.end - share.begin + w->unit - 1) / w->unit;
            w->pieces = w->all_rows <= w->chunk ? w->units : w->units * ((w->all_rows + w->chunk - 1) / w->chunk);
        }
        w->run = me->members == 1 ? (range){w->run.end, w->pieces}
                                  : claim_run(&me->board, me->members, owner, w->ahead > 0, w->pieces, w->longest_run);
        if (w->run.begin < w->run.end)
            return 1;
        w->units = 0;
    }
    return 0;
}

/* Within the first chunk it does not divide: that would take as long as a piece of a small matrix. */
static int next_piece(const member *me, walk *w)
{
    lag(me);
    if (w->run.begin == w->run.end && !next_run(me, w))
        return 0;
    const int64_t piece = w->run.begin++, chunk = piece < w->units ? 0 : piece / w->units;
    w->column = w->begin + (piece - chunk * w->units) * w->unit;
    w->first_row = chunk * w->chunk, w->end_row = least(w->all_rows, w->first_row + w->chunk);
    return 1;
}

/* Runs its body for the outputs that this member gets, `unit` at a time, and every tile of rows. It declares the three
 * variables that are named first: the first output, the tile's first row, and the number of its rows. */
#define EACH_TILE(column_, row, rows, outputs_, unit, all_rows, inputs)                                                \
    for (walk at_ = {outputs_, unit, all_rows, chunk_rows(inputs), .longest_run = ANY_RUN}; next_piece(me, &at_);)     \
        for (int64_t column_ = at_.column, row = at_.first_row, rows; (rows = least(TILE, at_.end_row - row)) > 0;     \
             row += TILE)

/* Runs its body for those of `count` things that this member gets, `unit` at a time. It declares the first of them. */
#define EACH_OF(first, count, unit, longest)                                                                           \
    for (walk at_ = {count, unit, 1, 1, .longest_run = longest}; next_piece(me, &at_);)                                \
        for (int64_t first = at_.column, once_ = 1; once_; once_ = 0)
#define EACH_PASS_ROW(row) EACH_OF(row, me->pass->rows, 1, ANY_RUN)

/* Where this member begins in the stage whose first matrix is m, which may be a later stage. */
INLINE const char *first_panel(const member *me, const matrix *m, int64_t unit)
{
    const int members = members_of_product(me->threads, m, me->pass->rows);
    return panel_at(m, nth_share(me->number, members, m->outputs, unit).begin);
}

/* Memory would be idle between stages: the first weights of the next product travel meanwhile. */
INLINE void fetch_share(const member *me, const matrix *next, int64_t unit)
{
    const char *from = first_panel(me, next, unit);
    for (int i = 0; i < AHEAD; i += 64)
        __builtin_prefetch(from + i, 0, 2);
}

/* `a` for products of m with a chunk or a batch of its rows. Where several members have written a row, each finds the
 * common scales for itself, which is quicker than a stage more. They last until its next call. */
static activations with_commons(const member *me, const activations *a, const matrix *m, int64_t row, int64_t end)
{
    activations out = WANTED(a, m);
    if (!out.commons && form_of(m->format, m->narrow) == PAIRS) {
        out.commons = me->commons, out.first_common = row;
        keep_common_scales(&out, row, end);
    }
    return out;
}

/* out [all_rows, outputs rounded up to BLOCK] = a @ m^T, or `base` of that shape plus `scale` times that. */
static void multiply(const member *me, const matrix *m, const activations *a, int64_t all_rows, const float *base,
                     float scale, float *out)
{
    const int64_t width = up(m->outputs, BLOCK);
    activations chunk;
    int64_t held = -1;
    EACH_TILE(column, row, rows, m->outputs, COLUMNS, all_rows, m->inputs) {
        tile_sums y;
        if (held != at_.first_row)
            chunk = with_commons(me, a, m, held = at_.first_row, at_.end_row);
        fetch_to_write(out + row * width + column, rows, 4 * width);
        panel_product(m, column, &chunk, row, (int)rows, y);
        for (int r = 0; r < rows; r++)
            BOTH {
                const int64_t i = (row + r) * width + column + h * LANES;
                store(out + i, base ? fused(y[r][h], all(scale), load(base + i)) : y[r][h]);
            }
    }
}
