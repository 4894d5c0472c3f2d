/* One pass of the network: embedding, blocks, taps and head, for any number of rows of any number of requests.
 *
 * Included once for each set of instructions by a step_*.c, which defines CODE as the name of the result. A pass is a
 * series of stages: `run_layers` gives their order, stages.h their arithmetic, and member.h each thread's part.
 *
 * Invariant: a row's bits depend on its token, its position and its request's earlier rows alone. Neither the other
 * rows nor the number of threads change the order of any sum. Nor does the number of ranks, if they gather.
 */
#include "sparse_attention.h"
#include "stored_products.h"

/* A stage that ranks compute parts of, and may gather. Returns 0 if the other ranks are lost. */
static int run_cut(member *team, int cut, stage *work, int members)
{
    const rank_group *g = ranks_gather(team) ? team->pass->group : NULL;
    team->cut = cut;
    team->part_floats = g ? team->pass->rows * widest_part(g, cut) : 0;
    run(team, work, members);
    if (!g)
        return 1;
    if (g->gather(g->context, team->parts, team->part_floats * 4))
        return 0;
    run_light(team, take_parts);
    return 1;
}

/* A stage that adds its product with m to the residual stream, normed if there is such a norm. Returns as `run_cut`
 * does. */
static int run_added(member *team, stage *work, const matrix *m, const float *output_norm)
{
    team->output_norm = output_norm;
    if (!run_cut(team, STREAM, work, for_matrix(team, m)))
        return 0;
    if (output_norm)
        run_light(team, add_normed);
    return 1;
}

/* One rank has a token's row and the others have zeros, so the sum is exact. Returns as `run_cut` does. */
static int gather_embedded(member *team)
{
    const rank_group *g = team->pass->group;
    const int64_t count = team->pass->rows * team->net->hidden;
    __builtin_memcpy(team->parts + g->rank * count, team->x, (size_t)count * 4);
    if (g->gather(g->context, team->parts, count * 4))
        return 0;
    for (int64_t rank = 0; rank < g->size; rank++)
        if (rank != g->rank)
            add_to(team->x, team->parts + rank * count, 1, count);
    return 1;
}

static void run_head(member *team)
{
    const pass *p = team->pass;
    const int64_t rows = p->logit_count;
    for (int64_t i = 0; i < team->threads * rows; i++)
        team->peaks[i] = (peak){-INFINITY, -1};
    run_normed(team, predict, (norming){team->net->norm, rows, {&team->net->head}, p->logit_rows, p->hidden});
    for (int64_t row = 0; p->streams && row < rows; row++) {
        const int64_t width = streams_width(team->net), source = p->logit_rows ? p->logit_rows[row] : row;
        memcpy(p->streams + row * width, team->streams.values + source * width, (size_t)width * 4);
    }
    for (int64_t row = 0; p->best && row < rows; row++) {
        peak *top = team->peaks + row;
        for (int number = 1; number < team->threads; number++)
            raise_peak(top, top[number * rows].logit, top[number * rows].token);
        p->best[row] = isfinite(top->logit) ? top->token : -1;
    }
}

/* Whether only the head reads what this layer adds, and of rows that come in their order. Ranks may each predict other
 * rows, and must gather the same ones. */
static int serves_head_alone(const member *team)
{
    const pass *p = team->pass;
    int ascending = 1;
    for (int64_t i = 1; i < p->logit_count; i++)
        ascending &= p->logit_rows[i - 1] < p->logit_rows[i];
    return team->layer == team->net->layer_count - 1 && team->tap == p->tap_count && ascending && !p->group &&
           !team->net->own_inputs_projection.outputs;
}

/* Move the rows that get logits to the front of an array. */
static void move_predicting_rows(const pass *p, float *array, int64_t width)
{
    for (int64_t i = 0; i < p->logit_count; i++)
        if (p->logit_rows[i] != i)
            memcpy(array + i * width, array + p->logit_rows[i] * width, (size_t)width * 4);
}

/* From here on the pass, which becomes `rest`, has only the rows that get logits. Of a prompt that is one. */
static void keep_predicting_rows(member *team, pass *rest)
{
    const network *net = team->net;
    *rest = *team->pass;
    move_predicting_rows(rest, team->x, net->hidden);
    if (net->stream_count) {
        move_predicting_rows(rest, team->streams.values, streams_width(net));
        move_predicting_rows(rest, team->streams.inject_scores, net->stream_count * net->stream_count);
    }
    rest->rows = rest->logit_count;
    rest->logit_rows = NULL;
    team->pass = rest;
}

/* Returns as `run_layer` does. unread: nobody reads what the layer adds, so it only keeps keys and values. */
static int run_attention(member *team, const layer *at, int unread)
{
    const int64_t rows = team->pass->rows;
    const int is_sparse = team->net->sparse.layers > 0;
    run_normed(team, project, (norming){at->input_norm, rows, .readers = {&at->q, &at->k, &at->v}});
    if (is_sparse)
        run_indexer(team, at, unread);
    if (unread)
        return 0;
    if (at->attention_gate.outputs)
        run_normed(team, project_gate, (norming){at->input_norm, rows, .readers = {&at->attention_gate}});
    if (!run_cut(team, HEADS, is_sparse ? attend_selected : attend_all, for_attention(team)))
        return 0;
    if (ranks_reduce(team))
        return send_attention_output(team, at);
    return run_added(team, add_attended, &at->out, at->attention_output_norm);
}

static int run_delta_rule(member *team, const layer *at, int unread)
{
    const delta_layer *d = &at->delta;
    const norming input = {at->input_norm, team->pass->rows, .readers = {&d->qkv, &d->z, &d->b, &d->a}};
    run_normed(team, project_delta, input);
    run(team, recur_all, for_states(team));
    if (ranks_reduce(team)) {
        run_light(team, keep_inputs);
        return send_attention_output(team, at);
    }
    return run_added(team, keep_inputs_and_add, &at->out, NULL) && !unread;
}

/* Add the output of the dense MLP or the MoE to the residual stream. Returns as `run_cut` does. */
static int run_feed_forward(member *team, const layer *at)
{
    const int64_t rows = team->pass->rows;
    if (ranks_reduce(team))
        return reduce_feed_forward(team, at);
    if (team->net->stream_count)
        mix_after_attention(team, at);
    if (team->net->expert_count) {
        run_normed(team, score_experts, (norming){at->experts.router_norm, rows, .readers = {&at->experts.router}});
        run_scored_experts(team, at);
        run_light(team, add_mixed);
        return 1;
    }
    normalise(team, (norming){at->post_norm, rows, .readers = {&at->gate, &at->up}});
    return run_cut(team, MLP, expand, for_matrix(team, &at->gate)) &&
           run_added(team, add_expanded, &at->down, at->mlp_output_norm);
}

/* Returns 0 if the pass ends here: the other ranks are lost, or nobody reads the rest. */
static int run_layer(member *team, const layer *at, pass *rest)
{
    const int last = serves_head_alone(team);
    if (!(at->delta.qkv.outputs ? run_delta_rule : run_attention)(team, at, last && !team->pass->logit_count))
        return 0;
    if (last)
        keep_predicting_rows(team, rest);
    if (!run_feed_forward(team, at))
        return 0;
    if (at->own_input_gate.outputs) {
        run_normed(team, gate_own_input, (norming){NULL, team->pass->rows, .readers = {&at->own_input_gate}});
        run_added(team, add_own_input, &at->own_input_out, at->own_input_norm);
    }
    if (at->scalar != 1)
        run_light(team, scale_stream);
    if (team->net->stream_count)
        mix_after_feed_forward(team);
    return 1;
}

static void run_layers(member *team)
{
    const network *net = team->net;
    const pass *p = team->pass;
    pass rest;
    run(team, embed, for_rows(team));
    if (p->group && p->group->split_embedding && !(ranks_reduce(team) ? reduce_embedded : gather_embedded)(team))
        return;
    if (ranks_reduce(team) && net->stream_count && net->expert_count && !compare_kernels(team))
        return;
    if (net->join.outputs) {
        run_light(team, norm_for_join);
        run(team, join, for_matrix(team, &net->join));
    }
    if (net->own_inputs_projection.outputs) {
        run_normed(team, project_own_inputs, (norming){NULL, p->rows, .readers = {&net->own_inputs_projection}});
        run(team, finish_own_inputs, for_rows(team));
    }
    if (net->stream_count)
        start_streams(team);
    for (const layer *at = net->layers; team->layer < net->layer_count; team->layer++, at++) {
        if (!run_layer(team, at, &rest))
            return;
        for (; team->tap < p->tap_count && p->tap_layers[team->tap] == team->layer; team->tap++)
            run_light(team, tap);
    }
    for (; team->tap < p->tap_count; team->tap++)
        run_light(team, tap);
    if (p->logit_count)
        run_head(team);
}

/* Keys and values of every layer from the target's taps. */
static void extend_context(member *team)
{
    run(team, read_taps, for_rows(team));
    run(team, mix_taps, for_matrix(team, &team->tapped->taps_to_hidden));
    for (const layer *at = team->net->layers; team->layer < team->net->layer_count; team->layer++, at++)
        run_normed(team, project, (norming){team->tapped->norm, team->pass->rows, .readers = {&at->k, &at->v}});
}

static size_t run_pass(const network *net, const key_values *cache, const pass *p, const tapped *from, int threads)
{
    member team = {.net = net, .cache = cache, .pass = p, .tapped = from};
    const size_t needed = lay_out(&team, threads);
    if (needed > (size_t)p->scratch_bytes)
        return needed;
    for (const segment *s = p->segments; s < p->segments + p->segment_count; s++)
        for (int64_t i = 0; i < s->count; i++)
            team.places[s->first_row + i] = (place){s->slot, s->start + i};
    memset((void *)team.spans_done, 0, (size_t)team.partial_count * sizeof *team.spans_done);
    if (ranks_reduce(&team))
        memset(team.rounding_errors, 0, (size_t)(p->rows * net->hidden) * 4);
    dspark_team_begin(threads);
    (from ? extend_context : run_layers)(&team);
    dspark_team_end();
    return 0;
}

/* The stages of a mixture alone, for a network that routes by itself. */
static size_t run_experts(const experts *e, const routed *asked, const crew *c)
{
    const int64_t width = e->gate.inputs, choices = asked->rows * asked->k;
    const layer only = {.experts = {.gate = e->gate, .up = e->up, .down = e->down}};
    const network net = {&only,
                         .layer_count = 1,
                         .hidden = width,
                         .expert_count = e->count,
                         .active_experts = asked->k,
                         .limited_silu = 1,
                         .expert_limit = e->limit};
    member team = {.net = &net, .pass = &(pass){.scratch = asked->scratch, .rows = asked->rows}, .crew = c};
    const size_t needed = lay_out(&team, (int)c->threads);
    if (needed > (size_t)asked->scratch_bytes)
        return needed;
    const routing *r = &team.routes;
    team.x = (float *)asked->x; /* these stages only read it */
    for (int64_t i = 0; i < choices; i++) {
        const uint64_t held = (uint64_t)asked->chosen[i] - (uint64_t)e->first;
        r->experts[i] = held < (uint64_t)e->count ? (int32_t)held : -1;
    }
    group_choices(&team);
    if (r->batch_count)
        run_batches(&team, &only.experts);
    memset(asked->y, 0, (size_t)(asked->rows * width) * 4);
    for (int64_t i = 0; i < choices; i++)
        if (r->experts[i] >= 0)
            add_to(asked->y + i / asked->k * width, r->outputs + i * width, asked->weights[i], width);
    return 0;
}

typedef struct {
    const product *asked;
    activations rows;
    board board;
} product_task;

/* A Markov head's product: one row, and panels so short that the way from one to the next would take most of the time.
 * Its weights are used once for each draft, so they are in the cache and need no `pace`. */
INLINE int is_short(const product *p)
{
    const matrix *m = &p->weight;
    return p->rows == 1 && p->base && m->format == FORMAT_Q8 && m->narrow && !m->bias && m->inputs <= 4 * BLOCK;
}

static void multiply_short(const product *p, const activations *a, range columns)
{
    const matrix m = p->weight;
    const char *codes = a->codes[form_of(FORMAT_Q8, 1)];
    for (int64_t column = columns.begin; column < columns.end; column += COLUMNS) {
        tile_sums y;
        fetch((const char *)(p->base + column + 16 * COLUMNS), 4 * COLUMNS);
        fetch_to_write(p->y + column + 16 * COLUMNS, COLUMNS / 16, 64);
        coded_rows(1, FORMAT_Q8, CACHED, panel_at(&m, column), codes, m.inputs / BLOCK, y, (ints){0}, NULL);
        BOTH
            store(p->y + column + h * LANES, load(p->base + column + h * LANES) + y[0][h]);
    }
}

static void product_work(void *context, int number, int members)
{
    const product_task *task = context;
    const product *p = task->asked;
    const member *me = &(member){.board = task->board, .number = number, .members = members};
    if (is_short(p))
        for (walk w = {p->weight.outputs, COLUMNS, 1, 1, .longest_run = ANY_RUN}; next_run(me, &w);)
            multiply_short(p, &task->rows, (range){w.begin + w.run.begin * COLUMNS, w.begin + w.run.end * COLUMNS});
    else
        multiply(me, &p->weight, &task->rows, p->rows, p->base, 1, p->y);
}

static size_t run_product(const product *p, int threads)
{
    arena a = {.base = p->scratch};
    const activations room = take_whole_rows(&a, p->rows, p->weight.inputs);
    const int members = members_of_product(p->crew ? (int)p->crew->threads : threads, &p->weight, p->rows);
    product_task task = {p, WANTED(&room, &p->weight), take_board(&a, members)};
    if (a.used > (size_t)p->scratch_bytes)
        return a.used;
    open_stage(&task.board, members, members);
    for (int64_t r = 0; r < p->rows; r++)
        activate(&task.rows, r, 0, p->x + r * room.inputs, room.inputs);
    keep_common_scales(&task.rows, 0, p->rows);
    if (p->crew)
        share_among(p->crew, product_work, &task, members);
    else
        dspark_team_run(product_work, &task, members);
    return 0;
}

const step_code CODE = {run_pass,      run_product, read_column, run_stored_product,  run_experts,
                        only_multiply, COLUMNS,     WEAVES,      RAISED(FORMAT_Q8, 1)};
