/* Runs stages on the team: how many members each gets, and the series of stages that all kinds of passes share. */
#include "delta_net.h"

typedef struct {
    void (*work)(void *, int, int);
    void *context;
    int count;
    _Atomic int next;
} shares;

/* A crew's threads have no numbers, and there may be fewer than were asked for. */
static void take_shares(void *context)
{
    shares *s = context;
    for (int number; (number = atomic_fetch_add(&s->next, 1)) < s->count;)
        s->work(s->context, number, s->count);
}

static void share_among(const crew *c, void (*work)(void *, int, int), void *context, int members)
{
    dspark_crew_run(c, take_shares, &(shares){work, context, members, 0});
}

static void do_share(void *team, int number, int members)
{
    member me = *(const member *)team;
    me.number = number;
    me.members = members;
    const int64_t begun = me.pass->work_ns ? now_ns() : 0;
    int64_t since = begun;
    me.working_since = begun && number == me.threads - 1 ? &since : NULL;
    fetch_to_write(word_of(&me.board, number, me.board.stamp + 1), 1, 0);
    lay_out_own(&me, me.own_memory + (size_t)number * me.own_bytes);
    me.work(&me);
    lag(&me);
    if (begun)
        __atomic_fetch_add(me.pass->work_ns, (now_ns() - begun) / (me.working_since ? 2 : 1), __ATOMIC_RELAXED);
}

static void run(member *team, stage *work, int members)
{
    team->work = work;
    if (members == 1) {
        do_share(team, 0, 1);
        return;
    }
    open_stage(&team->board, team->threads, members);
    team->crew ? share_among(team->crew, do_share, team, members) : dspark_team_share(do_share, team, members);
}

/* How many members a stage gets: one whose first matrix is m, one that goes through the rows of the residual stream,
 * and so on. */
INLINE int for_matrix(const member *team, const matrix *m)
{
    return members_of_product(team->threads, m, team->pass->rows);
}

INLINE int for_rows(const member *team)
{
    return (int)least(team->pass->rows, members_for(team->threads, 16 * team->pass->rows * team->net->hidden));
}

INLINE int for_batches(const member *team, const matrix *m)
{
    const int64_t readings = greater(team->routes.batch_count, team->pass->rows * team->net->active_experts / 4);
    return members_for(team->threads, m->outputs / team->net->expert_count * m->column_bytes * readings);
}

static int for_attention(const member *team)
{
    int64_t scores = 0;
    for (const segment *s = team->pass->segments; s < team->pass->segments + team->pass->segment_count; s++)
        scores += s->count * (s->start + s->count - seen_by(team, s, 0).begin);
    return members_for(team->threads, 2 * scores * team->net->heads * team->net->layers[team->layer].head_dim);
}

INLINE int for_states(const member *team)
{
    const delta_sizes *n = &team->net->delta;
    return members_for(team->threads, 4 * team->pass->rows * n->value_heads * n->key_dim * n->value_dim);
}

/* A stage with little to do for each row: for a few, the caller alone is quicker than the team. */
static void run_light(member *team, stage *work) { run(team, work, team->pass->rows > TILE ? for_rows(team) : 1); }

/* What the next stage gets from `normed_rows`. */
static void normalise(member *team, norming norm)
{
    team->norm = norm;
    if (norm.count > TILE)
        run(team, normalise_many, for_rows(team));
}

static void run_normed(member *team, stage *work, norming norm)
{
    normalise(team, norm);
    run(team, work, for_matrix(team, norm.readers[0]));
}

INLINE int64_t matrix_bytes(const matrix *m) { return m->outputs * m->column_bytes; }

/* Return the size of the experts that at least one row has chosen. */
static int64_t chosen_expert_bytes(const member *team, const mixture *m)
{
    const routing *r = &team->routes;
    int64_t chosen = 0;
    for (int64_t i = 0; i < r->batch_count; i++)
        if (!i || r->batches[i].expert != r->batches[i - 1].expert)
            chosen++;
    return chosen * (matrix_bytes(&m->gate) + matrix_bytes(&m->up) + matrix_bytes(&m->down)) / team->net->expert_count;
}

static void run_batches(member *team, const mixture *m)
{
    if (team->pass->expert_bytes)
        *team->pass->expert_bytes += chosen_expert_bytes(team, m);
    normalise(team, (norming){m->input_norm, team->pass->rows, .readers = {&m->gate, &m->up}});
    run(team, expand_batches, for_batches(team, &m->gate));
    run(team, contract_batches, for_batches(team, &m->down));
}

/* Compute the dense MLP or the shared expert into `unnormed`. */
static void run_mlp_unadded(member *team, const layer *at)
{
    run_normed(team, expand, (norming){at->post_norm, team->pass->rows, .readers = {&at->gate, &at->up}});
    run(team, contract_mlp, for_matrix(team, &at->down));
}

/* Choose experts by the router's scores, and compute their outputs and the shared expert's. */
static void run_scored_experts(member *team, const layer *at)
{
    run_light(team, choose_experts);
    group_choices(team);
    run_batches(team, &at->experts);
    if (at->down.outputs)
        run_mlp_unadded(team, at);
}
