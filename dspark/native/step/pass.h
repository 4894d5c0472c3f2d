/* One pass of the network: embedding, blocks, taps and head, for any number of rows of any number of requests.
 *
 * Included once for each set of instructions by a step_*.c, which defines CODE as the name of the result. A pass is a
 * series of stages (`run_layers`); in each, every member of the team computes its share of the columns or rows.
 *
 * Invariant: a row's bits depend on its token, its position and its request's earlier rows alone. Neither the other
 * rows nor the number of threads or ranks change the order of any sum.
 */
#include "attention.h"
#include "experts.h"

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
    const network *n;
    const key_values *c;
    const pass *p;
    const tapped *from; /* NULL unless the pass makes a drafter's context rows */
    int number, members;
    /* shared */
    float *x;     /* [rows, hidden] */
    float *query; /* [kv_heads, rows, heads of a group, head_dim] */
    float *parts; /* [ranks, part_floats], each [rows, that rank's columns] */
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
    me->few_normed = take_rows(&a, TILE, me->n->hidden);
    me->line = take(&a, me->n->hidden * 4);
    me->weights = take(&a, TILE * stride_of(up(me->n->positions, COLUMNS)) * 4);
    return a.used;
}

typedef struct {
    int64_t begin, end;
} range;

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
    const range columns = columns_of(me->p->group, me->cut, rank);
    return me->parts + rank * me->part_floats + row * (columns.end - columns.begin);
}

/* Values for the next product; in a group they are gathered first. */
INLINE void hand_on(const member *me, const activations *to, int64_t row, int64_t first, const float *x, int64_t count)
{
    if (me->p->group)
        __builtin_memcpy(part_of(me, me->p->group->rank, row) + first, x, (size_t)count * 4);
    else
        activate(to, row, first, x, count);
}

/* Returns the bytes that the team needs. */
static size_t lay_out(member *me, int members)
{
    const network *n = me->n;
    const pass *p = me->p;
    arena a = {.base = p->scratch};
    me->x = take(&a, p->rows * n->hidden * 4);
    me->query = take(&a, p->rows * n->heads * n->head_dim * 4);
    me->places = take(&a, p->rows * (int64_t)sizeof(place));
    me->normed = take_rows(&a, p->rows > p->logit_count ? p->rows : p->logit_count, n->hidden);
    me->attended = take_rows(&a, p->rows, n->layers->out.inputs);
    me->between = take_rows(&a, p->rows, me->from ? me->from->taps_to_hidden.inputs : n->layers->down.inputs);
    if (p->group) /* room for any cut, and for whole rows of the embedding */
        me->parts = take(&a, p->group->size * p->rows *
                                 (n->hidden + widest_part(p->group, HEADS) + widest_part(p->group, MLP)) * 4);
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

/* Runs its body with `column`, `row` and `rows` for this member's columns, `unit` at a time, and every tile of rows. */
#define EACH_TILE(outputs, unit, all_rows, inputs)                                                                     \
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

static void norm_rows(const member *me, range rows, float *plain, const activations *out)
{
    const int64_t width = me->n->hidden;
    for (int64_t r = rows.begin; r < rows.end; r++) {
        float *line = plain ? plain + r * width : me->line;
        rms_norm(me->x + (me->norm.chosen ? me->norm.chosen[r] : r) * width, me->norm.weight, width,
                 (float)me->n->epsilon, line);
        activate(out, r, 0, line, width);
    }
}

static void normalise_many(const member *me)
{
    const activations out = wanted(&me->normed, me->norm.readers);
    norm_rows(me, share_of(me, me->norm.count, TILE), me->norm.plain, &out);
}

/* The stage's normed rows. A few are normed by each member for itself, which is quicker than a stage more. */
static activations normed_rows(const member *me)
{
    if (me->norm.count > TILE)
        return me->normed;
    const activations out = wanted(&me->few_normed, me->norm.readers);
    norm_rows(me, (range){0, me->norm.count}, me->number ? NULL : me->norm.plain, &out);
    return out;
}

/* Rotary positions, for dimensions from `first` on; pairs are neighbours. */
static void rotate(const network *n, int64_t position, int64_t first, const float *x, int64_t count, float scale,
                   float *out)
{
    const float *cosine = n->cosine + position * n->head_dim + first, *sine = n->sine + position * n->head_dim + first;
    for (int64_t i = 0; i < count; i += LANES)
        store(out + i, fused(load(x + i), load(cosine + i), neighbours(load(x + i)) * load(sine + i)) * scale);
}

/* Queries, keys and values; context rows have no queries. */
static void project(const member *me)
{
    const network *n = me->n;
    const layer *at = n->layers + me->layer;
    const int64_t hd = n->head_dim, group = n->heads / n->kv_heads, all_rows = me->p->rows;
    const int64_t keys_from = me->from ? 0 : at->q.outputs, values_from = keys_from + at->k.outputs;
    const int64_t unit = at->q_norm || me->c->scales ? hd : COLUMNS; /* norms and scales need whole heads */
    const float query_scale = 1 / sqrtf((float)hd);
    const activations normed = normed_rows(me);
    EACH_TILE(values_from + at->v.outputs, unit, all_rows, n->hidden) {
        const matrix *m = column < keys_from ? &at->q : column < values_from ? &at->k : &at->v;
        const float *head_norm = m == &at->q ? at->q_norm : m == &at->k ? at->k_norm : NULL;
        const int64_t output = column - (m == &at->q ? 0 : m == &at->k ? keys_from : values_from);
        const int64_t head = output / hd, dim = output % hd,
                      first_query = head / group * all_rows * group + head % group;
        _Alignas(64) float parts[TILE][LARGEST_HEAD];
        for (int64_t i = 0; i < unit; i += COLUMNS) {
            tile_sums y;
            panel_product(m, output + i, &normed, row, (int)rows, y);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(parts[r] + i + h * LANES, y[r][h]);
        }
        for (int r = 0; r < rows; r++) {
            const place to = me->places[row + r];
            if (head_norm)
                rms_norm(parts[r], head_norm, hd, (float)n->epsilon, parts[r]);
            if (m == &at->q) {
                rotate(n, to.position, dim, parts[r], unit, query_scale,
                       me->query + (first_query + (row + r) * group) * hd + dim);
                continue;
            }
            const kept_head kept = head_at(n, me->c, me->layer, to.slot, head);
            if (m == &at->k)
                rotate(n, to.position, dim, parts[r], unit, 1, parts[r]);
            (m == &at->k ? keep_key : keep_value)(&kept, to.position, dim, parts[r], unit);
        }
    }
}

/* Some query rows of a segment and a kv head, ordered by position, then by head within the group. */
static void attend(const member *me, const segment *s, int64_t kv, range queries)
{
    const network *n = me->n;
    const int64_t hd = n->head_dim;
    const int group = (int)(n->heads / n->kv_heads);
    const activations attended = WANTED(&me->attended, &n->layers[me->layer].out);
    const kept_head kept = head_at(n, me->c, me->layer, s->slot, kv);
    const float *first = me->query + (kv * me->p->rows + s->first_row) * group * hd;
    for (int q = (int)queries.begin, rows; q < queries.end; q += rows) {
        const int left = (int)queries.end - q;
        int64_t seen[TILE];
        _Alignas(64) float out[TILE][LARGEST_HEAD];
        rows = left / ((left + TILE - 1) / TILE); /* even tiles: a last one of one row would take as long as four */
        for (int r = 0; r < rows; r++)
            seen[r] = s->start + (n->whole_block ? s->count : (q + r) / group + 1);
        attend_rows(&kept, first + q * hd, rows, seen, me->weights, out);
        for (int r = 0; r < rows; r++)
            hand_on(me, &attended, s->first_row + (q + r) / group, (kv * group + (q + r) % group) * hd, out[r], hd);
    }
}

/* Long segments are dealt out in turns, because their rows grow longer. Many short ones are dealt by kv heads, so that
 * keys and values are read once; few are cut evenly. */
static void attend_all(const member *me)
{
    const network *n = me->n;
    const int64_t group = n->heads / n->kv_heads, piece = group * TILE;
    const int many = me->p->segment_count * n->kv_heads >= 3 * me->members;
    int dealt = 0;
    for (const segment *s = me->p->segments; s < me->p->segments + me->p->segment_count; s++) {
        const int64_t of_head = group * s->count;
        const range mine = share_of(me, n->kv_heads * of_head, 1);
        for (int64_t kv = 0; kv < n->kv_heads; kv++)
            if (many || s->count > 2 * TILE * me->members) {
                for (int64_t q = 0; q < of_head; q += piece)
                    if (dealt++ % me->members == me->number)
                        attend(me, s, kv, (range){q, least(of_head, q + piece)});
            } else {
                const int64_t before = kv * of_head;
                attend(me, s, kv, (range){mine.begin - least(mine.begin, before), least(of_head, mine.end - before)});
            }
    }
    fetch_share(me, &n->layers[me->layer].out, COLUMNS);
}

/* out [all_rows, outputs rounded up to BLOCK] = a @ m^T, plus `base` of that shape unless it is NULL. */
static void multiply(const member *me, const matrix *m, const activations *a, int64_t all_rows, const float *base,
                     float *out)
{
    const int64_t width = up(m->outputs, BLOCK);
    EACH_TILE(m->outputs, COLUMNS, all_rows, m->inputs) {
        tile_sums y;
        panel_product(m, column, a, row, (int)rows, y);
        for (int r = 0; r < rows; r++)
            BOTH {
                const int64_t i = (row + r) * width + column + h * LANES;
                store(out + i, base ? load(base + i) + y[r][h] : y[r][h]);
            }
    }
}

/* silu(gate) * up for this member's blocks, which are then ready for the next product. */
static void expand(const member *me)
{
    const layer *at = me->n->layers + me->layer;
    const activations normed = normed_rows(me);
    const activations between = WANTED(&me->between, &at->down);
    EACH_TILE(me->n->intermediate, BLOCK, me->p->rows, me->n->hidden) {
        _Alignas(64) float block[TILE][BLOCK];
        for (int i = 0; i < BLOCK; i += COLUMNS) {
            tile_sums gate, value;
            panel_product(&at->gate, column + i, &normed, row, (int)rows, gate);
            panel_product(&at->up, column + i, &normed, row, (int)rows, value);
            for (int r = 0; r < rows; r++)
                BOTH
                    store(block[r] + i + h * LANES, gate[r][h] / (exponential(-gate[r][h]) + 1.0f) * value[r][h]);
        }
        for (int r = 0; r < rows; r++)
            hand_on(me, &between, row + r, column, block[r], BLOCK);
    }
    fetch_share(me, &at->down, COLUMNS);
}

/* The residual stream behind a tapped layer, rounded to bf16. */
static void tap(const member *me)
{
    const int64_t width = me->n->hidden;
    const range rows = share_of(me, me->p->rows, 1);
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t i = 0; i < width; i += LANES) {
            const ints bits = (ints)load(me->x + row * width + i), nan = (bits & 0x7fffffff) > 0x7f800000;
            const ints rounded = (bits & ~nan) + 0x7fff + ((bits >> 16) & 1);
            to_shorts(me->p->taps + (row * me->p->tap_count + me->tap) * width + i,
                      (rounded | ((bits | 0x400000) & nan)) >> 16);
        }
}

/* x += a @ m^T; in a group, `take_parts` adds. */
static void add_product(const member *me, const matrix *m, const activations *a)
{
    const rank_group *g = me->p->group;
    multiply(me, m, a, me->p->rows, g ? NULL : me->x, g ? part_of(me, g->rank, 0) : me->x);
}

INLINE void add_to(float *x, const float *part, int64_t count)
{
    for (int64_t i = 0; i < count; i += LANES)
        store(x + i, load(x + i) + load(part + i));
}

/* Put the parts of all ranks where a whole network has its values. */
static void take_parts(const member *me)
{
    const layer *at = me->n->layers + me->layer;
    const activations to = me->cut == HEADS ? WANTED(&me->attended, &at->out) : WANTED(&me->between, &at->down);
    const range rows = share_of(me, me->p->rows, TILE);
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t rank = 0; rank < me->p->group->size; rank++) {
            const range columns = columns_of(me->p->group, me->cut, rank);
            if (me->cut == STREAM)
                add_to(me->x + row * me->n->hidden + columns.begin, part_of(me, rank, row),
                       columns.end - columns.begin);
            else
                activate(&to, row, columns.begin, part_of(me, rank, row), columns.end - columns.begin);
        }
}

static void add_attended(const member *me)
{
    const layer *at = me->n->layers + me->layer;
    add_product(me, &at->out, &me->attended);
    fetch_share(me, &at->gate, BLOCK);
}

static void add_expanded(const member *me) { add_product(me, &me->n->layers[me->layer].down, &me->between); }

static void predict(const member *me)
{
    const activations normed = normed_rows(me);
    multiply(me, &me->n->head, &normed, me->p->logit_count, NULL, me->p->logits);
}

static void embed(const member *me)
{
    const range rows = share_of(me, me->p->rows, 1);
    for (int64_t row = rows.begin; row < rows.end; row++)
        if (me->p->tokens[row] < 0)
            __builtin_memset(me->x + row * me->n->hidden, 0, (size_t)me->n->hidden * 4);
        else
            read_column(&me->n->embedding, me->p->tokens[row], me->x + row * me->n->hidden);
}

static void read_taps(const member *me)
{
    const matrix *m = &me->from->taps_to_hidden;
    const activations taps = WANTED(&me->between, m);
    const range rows = share_of(me, me->p->rows, 1);
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t first = 0; first < m->inputs; first += BLOCK) {
            _Alignas(64) float block[BLOCK];
            for (int i = 0; i < BLOCK; i += LANES)
                store(block + i, (floats)(widened(me->from->taps + row * m->inputs + first + i) << 16));
            activate(&taps, row, first, block, BLOCK);
        }
}

static void mix_taps(const member *me)
{
    multiply(me, &me->from->taps_to_hidden, &me->between, me->p->rows, NULL, me->x);
}

static void do_share(void *team, int number, int members)
{
    member me = *(const member *)team;
    me.number = number;
    me.members = members;
    lay_out_own(&me, me.own_memory + (size_t)number * me.own_bytes);
    me.work(&me);
}

static void run(member *team, stage *work)
{
    team->work = work;
    dspark_team_share(do_share, team);
}

static void run_normed(member *team, stage *work, norming norm)
{
    team->norm = norm;
    if (norm.count > TILE)
        run(team, normalise_many);
    run(team, work);
}

/* A stage that ranks compute parts of. Returns 0 if the other ranks are lost. */
static int run_cut(member *team, int cut, stage *work, norming norm)
{
    const rank_group *g = team->p->group;
    team->cut = cut;
    team->part_floats = g ? team->p->rows * widest_part(g, cut) : 0;
    run_normed(team, work, norm);
    if (!g)
        return 1;
    if (g->gather(g->context, team->parts, team->part_floats * 4))
        return 0;
    team->work = take_parts;
    team->p->rows > TILE ? dspark_team_share(do_share, team) : do_share(team, 0, 1);
    return 1;
}

/* One rank has a token's row and the others have zeros, so the sum is exact. Returns as `run_cut` does. */
static int gather_embedded(member *team)
{
    const rank_group *g = team->p->group;
    const int64_t count = team->p->rows * team->n->hidden;
    __builtin_memcpy(team->parts + g->rank * count, team->x, (size_t)count * 4);
    if (g->gather(g->context, team->parts, count * 4))
        return 0;
    for (int64_t rank = 0; rank < g->size; rank++)
        if (rank != g->rank)
            add_to(team->x, team->parts + rank * count, count);
    return 1;
}

static void run_layers(member *team)
{
    const network *n = team->n;
    const pass *p = team->p;
    run(team, embed);
    if (p->group && p->group->split_embedding && !gather_embedded(team))
        return;
    for (const layer *at = n->layers; team->layer < n->layer_count; team->layer++, at++) {
        run_normed(team, project, (norming){at->input_norm, p->rows, .readers = {&at->q, &at->k, &at->v}});
        const norming none = {0}, post = {at->post_norm, p->rows, .readers = {&at->gate, &at->up}};
        if (!(run_cut(team, HEADS, attend_all, none) && run_cut(team, STREAM, add_attended, none) &&
              run_cut(team, MLP, expand, post) && run_cut(team, STREAM, add_expanded, none)))
            return;
        for (; team->tap < p->tap_count && p->tap_layers[team->tap] == team->layer; team->tap++)
            run(team, tap);
    }
    if (p->logit_count)
        run_normed(team, predict, (norming){n->norm, p->logit_count, {&n->head}, p->logit_rows, p->hidden});
}

/* Keys and values of every layer from the target's taps. */
static void extend_context(member *team)
{
    run(team, read_taps);
    run(team, mix_taps);
    for (const layer *at = team->n->layers; team->layer < team->n->layer_count; team->layer++, at++)
        run_normed(team, project, (norming){team->from->norm, team->p->rows, .readers = {&at->k, &at->v}});
}

static size_t run_pass(const network *n, const key_values *c, const pass *p, const tapped *from, int threads)
{
    member team = {.n = n, .c = c, .p = p, .from = from};
    const size_t needed = lay_out(&team, threads);
    if (needed > (size_t)p->scratch_bytes)
        return needed;
    for (const segment *s = p->segments; s < p->segments + p->segment_count; s++)
        for (int64_t i = 0; i < s->count; i++)
            team.places[s->first_row + i] = (place){s->slot, s->start + i};
    dspark_team_begin(threads);
    (from ? extend_context : run_layers)(&team);
    dspark_team_end();
    return 0;
}

typedef struct {
    const product *asked;
    activations rows;
} product_task;

static void product_work(void *context, int number, int members)
{
    const product_task *task = context;
    const product *p = task->asked;
    multiply(&(member){.number = number, .members = members}, &p->weight, &task->rows, p->rows, p->base, p->y);
}

static size_t run_product(const product *p, int threads)
{
    arena a = {.base = p->scratch};
    const activations room = take_rows(&a, p->rows, p->weight.inputs);
    if (a.used > (size_t)p->scratch_bytes)
        return a.used;
    product_task task = {p, WANTED(&room, &p->weight)};
    for (int64_t r = 0; r < p->rows; r++)
        activate(&task.rows, r, 0, p->x + r * room.inputs, room.inputs);
    dspark_team_run(product_work, &task, threads);
    return 0;
}

const step_code CODE = {run_pass, run_product, read_column, run_stored_product, run_experts, COLUMNS, NARROW_FORMATS};
