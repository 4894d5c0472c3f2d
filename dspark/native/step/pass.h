/* One pass of the network: embedding, blocks, taps and head, for any number of rows of any number of requests.
 *
 * Included once for each set of instructions by a step_*.c, which defines CODE as the name of the result. All members of the
 * team run `pass_work`: each computes its share of the columns and meets the others where it needs theirs.
 *
 * Invariant: a row's bits depend on its token, its position and its request's earlier rows alone. Neither the other rows
 * nor the number of threads change the order of any sum.
 */
#include "attention.h"

/* Activations that are kept close to the core while weights pass by. */
#define CHUNK_BYTES (192 << 10)

typedef struct { int64_t slot, position; } place;

/* A member of the team with its view of the scratch memory. */
typedef struct {
    const network *n;
    const key_values *c;
    const pass *p;
    const tapped *from; /* NULL unless the pass makes a drafter's context rows */
    int number, members;
    /* shared */
    float *x;     /* [rows, hidden] */
    float *query; /* [kv_heads, rows, heads of a group, head_dim] */
    place *places;
    activations normed, attended, between;
    /* its own */
    activations few_normed;
    float *line;    /* [hidden] */
    float *weights; /* of attention, a tile of rows */
} member;

/* Returns the bytes that this member and those before it need. */
static size_t lay_out(member *me, void *base)
{
    const network *n = me->n;
    const pass *p = me->p;
    arena a = {.base = base};
    me->x = take(&a, p->rows * n->hidden * 4);
    me->query = take(&a, p->rows * n->heads * n->head_dim * 4);
    me->places = take(&a, p->rows * (int64_t)sizeof(place));
    me->normed = take_rows(&a, p->rows > p->logit_count ? p->rows : p->logit_count, n->hidden);
    me->attended = take_rows(&a, p->rows, n->heads * n->head_dim);
    me->between = take_rows(&a, p->rows, me->from ? me->from->taps_to_hidden.inputs : n->intermediate);
    for (int i = 0; i <= me->number; i++) {
        me->few_normed = take_rows(&a, TILE, n->hidden);
        me->line = take(&a, n->hidden * 4);
        me->weights = take(&a, TILE * stride_of(up(n->positions, COLUMNS)) * 4);
    }
    return a.used;
}

typedef struct { int64_t begin, end; } range;

/* This member's part of `count` things, in whole units. */
INLINE range share_of(const member *me, int64_t count, int64_t unit)
{
    const int64_t units = up(count, unit) / unit;
    return (range){units * me->number / me->members * unit, least(count, units * (me->number + 1) / me->members * unit)};
}

INLINE int64_t chunk_rows(int64_t inputs) { return up(CHUNK_BYTES / (3 * inputs) + 1, TILE); }

/* Runs its body with `column`, `row` and `rows` for this member's columns, `unit` at a time, and every tile of rows. */
#define EACH_TILE(outputs, unit, all_rows, inputs) \
    const range mine = share_of(me, outputs, unit); \
    for (int64_t first = 0, chunk = chunk_rows(inputs); first < (all_rows); first += chunk) \
        for (int64_t column = mine.begin; column < mine.end; column += (unit)) \
            for (int64_t row = first, rows; (rows = least(TILE, least(all_rows, first + chunk) - row)) > 0; row += TILE)

/* Memory would be idle while members meet: the first weights of the next product travel meanwhile. */
INLINE void fetch_share(const member *me, const matrix *next, int64_t unit)
{
    const char *from = panel_at(next, share_of(me, next->outputs, unit).begin);
    for (int i = 0; i < AHEAD; i += 64)
        __builtin_prefetch(from + i, 0, 2);
}

/* RMS norm of `count` rows of x, the `chosen` ones or all, for `readers`; `plain` gets the values too, unless it is NULL.
 * For a few rows each member does all of it, which is quicker than a meeting. */
static activations normalise(const member *me, const float *weight, const int32_t *chosen, int64_t count, float *plain,
                             const matrix *const *readers)
{
    const int64_t width = me->n->hidden;
    const int few = count <= TILE;
    const activations out = wanted(few ? &me->few_normed : &me->normed, readers);
    const range rows = few ? (range){0, count} : share_of(me, count, TILE);
    for (int64_t r = rows.begin; r < rows.end; r++) {
        float *line = plain && !(few && me->number) ? plain + r * width : me->line;
        rms_norm(me->x + (chosen ? chosen[r] : r) * width, weight, width, (float)me->n->epsilon, line);
        activate(&out, r, 0, line, width);
    }
    if (!few)
        dspark_team_meet();
    return out;
}

/* Rotary positions, for dimensions from `first` on; pairs are neighbours. */
static void rotate(const network *n, int64_t position, int64_t first, const float *x, int64_t count, float scale, float *out)
{
    const float *cosine = n->cosine + position * n->head_dim + first, *sine = n->sine + position * n->head_dim + first;
    for (int64_t i = 0; i < count; i += LANES)
        store(out + i, fused(load(x + i), load(cosine + i), neighbours(load(x + i)) * load(sine + i)) * scale);
}

/* Queries, keys and values of rows normed by `norm`; context rows have no queries. */
static void project(const member *me, int64_t l, const float *norm)
{
    const network *n = me->n;
    const layer *at = n->layers + l;
    const int64_t hd = n->head_dim, group = n->heads / n->kv_heads, all_rows = me->p->rows;
    const int64_t keys_from = me->from ? 0 : at->q.outputs, values_from = keys_from + at->k.outputs;
    const int64_t unit = at->q_norm || me->c->scales ? hd : COLUMNS; /* norms and scales need whole heads */
    const float query_scale = 1 / sqrtf((float)hd);
    const activations normed = normalise(me, norm, NULL, all_rows, NULL, (const matrix *[]){&at->q, &at->k, &at->v, NULL});
    EACH_TILE(values_from + at->v.outputs, unit, all_rows, n->hidden) {
        const matrix *m = column < keys_from ? &at->q : column < values_from ? &at->k : &at->v;
        const float *head_norm = m == &at->q ? at->q_norm : m == &at->k ? at->k_norm : NULL;
        const int64_t output = column - (m == &at->q ? 0 : m == &at->k ? keys_from : values_from);
        const int64_t head = output / hd, dim = output % hd, first_query = head / group * all_rows * group + head % group;
        _Alignas(64) float parts[TILE][LARGEST_HEAD];
        for (int64_t i = 0; i < unit; i += COLUMNS) {
            tile_sums y;
            panel_product(m, output + i, &normed, row, (int)rows, y);
            for (int r = 0; r < rows; r++)
                BOTH store(parts[r] + i + h * LANES, y[r][h]);
        }
        for (int r = 0; r < rows; r++) {
            const place to = me->places[row + r];
            if (head_norm)
                rms_norm(parts[r], head_norm, hd, (float)n->epsilon, parts[r]);
            if (m == &at->q) {
                rotate(n, to.position, dim, parts[r], unit, query_scale, me->query + (first_query + (row + r) * group) * hd + dim);
                continue;
            }
            const kept_head kept = head_at(n, me->c, l, to.slot, head);
            if (m == &at->k)
                rotate(n, to.position, dim, parts[r], unit, 1, parts[r]);
            (m == &at->k ? keep_key : keep_value)(&kept, to.position, dim, parts[r], unit);
        }
    }
}

/* Some query rows of a segment and a kv head, ordered by position, then by head within the group. */
static void attend(const member *me, int64_t l, const segment *s, int64_t kv, range queries)
{
    const network *n = me->n;
    const int64_t hd = n->head_dim;
    const int group = (int)(n->heads / n->kv_heads);
    const activations attended = WANTED(&me->attended, &n->layers[l].out);
    const kept_head kept = head_at(n, me->c, l, s->slot, kv);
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
            activate(&attended, s->first_row + (q + r) / group, (kv * group + (q + r) % group) * hd, out[r], hd);
    }
}

/* Long segments are dealt out in turns, because their rows grow longer. Many short ones are dealt by kv heads, so that keys
 * and values are read once; few are cut evenly. */
static void attend_all(const member *me, int64_t l)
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
                        attend(me, l, s, kv, (range){q, least(of_head, q + piece)});
            } else {
                const int64_t before = kv * of_head;
                attend(me, l, s, kv, (range){mine.begin - least(mine.begin, before), least(of_head, mine.end - before)});
            }
    }
}

/* out [all_rows, outputs rounded up to BLOCK] = a @ m^T, plus `base` of that shape unless it is NULL. */
static void multiply(const member *me, const matrix *m, const activations *a, int64_t all_rows, const float *base, float *out)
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
static void expand(const member *me, const layer *at)
{
    const activations normed = normalise(me, at->post_norm, NULL, me->p->rows, NULL, (const matrix *[]){&at->gate, &at->up, NULL});
    const activations between = WANTED(&me->between, &at->down);
    EACH_TILE(me->n->intermediate, BLOCK, me->p->rows, me->n->hidden) {
        _Alignas(64) float block[TILE][BLOCK];
        for (int i = 0; i < BLOCK; i += COLUMNS) {
            tile_sums gate, value;
            panel_product(&at->gate, column + i, &normed, row, (int)rows, gate);
            panel_product(&at->up, column + i, &normed, row, (int)rows, value);
            for (int r = 0; r < rows; r++)
                BOTH store(block[r] + i + h * LANES, gate[r][h] / (exponential(-gate[r][h]) + 1.0f) * value[r][h]);
        }
        for (int r = 0; r < rows; r++)
            activate(&between, row + r, column, block[r], BLOCK);
    }
}

/* The residual stream behind a tapped layer, rounded to bf16. */
static void tap(const member *me, int64_t index)
{
    const int64_t width = me->n->hidden;
    const range rows = share_of(me, me->p->rows, 1);
    for (int64_t row = rows.begin; row < rows.end; row++)
        for (int64_t i = 0; i < width; i += LANES) {
            const ints bits = (ints)load(me->x + row * width + i), nan = (bits & 0x7fffffff) > 0x7f800000;
            const ints rounded = (bits & ~nan) + 0x7fff + ((bits >> 16) & 1);
            to_shorts(me->p->taps + (row * me->p->tap_count + index) * width + i, (rounded | ((bits | 0x400000) & nan)) >> 16);
        }
}

static void predict(const member *me)
{
    const network *n = me->n;
    const pass *p = me->p;
    const activations normed = normalise(me, n->norm, p->logit_rows, p->logit_count, p->hidden, (const matrix *[]){&n->head, NULL});
    multiply(me, &n->head, &normed, p->logit_count, NULL, p->logits);
}

static void run_layers(const member *me)
{
    const network *n = me->n;
    const pass *p = me->p;
    const range rows = share_of(me, p->rows, 1);
    for (int64_t row = rows.begin; row < rows.end; row++)
        read_column(&n->embedding, p->tokens[row], me->x + row * n->hidden);
    dspark_team_meet();
    for (int64_t l = 0, taps = 0; l < n->layer_count; l++) {
        const layer *at = n->layers + l;
        project(me, l, at->input_norm);
        dspark_team_meet();
        attend_all(me, l);
        fetch_share(me, &at->out, COLUMNS);
        dspark_team_meet();
        multiply(me, &at->out, &me->attended, p->rows, me->x, me->x);
        fetch_share(me, &at->gate, BLOCK);
        dspark_team_meet();
        expand(me, at);
        fetch_share(me, &at->down, COLUMNS);
        dspark_team_meet();
        multiply(me, &at->down, &me->between, p->rows, me->x, me->x);
        dspark_team_meet();
        if (taps < p->tap_count && p->tap_layers[taps] == l)
            tap(me, taps++);
    }
    if (p->logit_count)
        predict(me);
}

/* Keys and values of every layer from the target's taps. */
static void extend_context(const member *me)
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
    dspark_team_meet();
    multiply(me, m, &taps, me->p->rows, NULL, me->x);
    for (int64_t l = 0; l < me->n->layer_count; l++) {
        dspark_team_meet();
        project(me, l, me->from->norm);
    }
}

static void pass_work(void *context, int number, int members)
{
    member me = *(const member *)context;
    me.number = number;
    me.members = members;
    lay_out(&me, me.p->scratch);
    for (const segment *s = me.p->segments; number == 0 && s < me.p->segments + me.p->segment_count; s++)
        for (int64_t i = 0; i < s->count; i++)
            me.places[s->first_row + i] = (place){s->slot, s->start + i};
    (me.from ? extend_context : run_layers)(&me);
}

static size_t run_pass(const network *n, const key_values *c, const pass *p, const tapped *from, int threads)
{
    member last = {.n = n, .c = c, .p = p, .from = from, .number = threads - 1};
    const size_t needed = lay_out(&last, NULL);
    if (needed > (size_t)p->scratch_bytes)
        return needed;
    dspark_team_run(pass_work, &last, threads);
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

const step_code CODE = {run_pass, run_product, read_column, COLUMNS, NARROW_FORMATS};
