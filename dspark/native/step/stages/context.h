/* The state of a forward pass, which every stage receives as its only argument.
 *
 * A *stage* is one parallel step of the pass, with a barrier after it (see run_stage.h). The thread that drives the
 * pass owns one `thread_context`, and sets the next stage's parameters in it. Each thread then runs the stage on a
 * read-only copy with its own index and scratch buffers, much like ggml's ggml_compute_params. Stages pass their
 * results to each other in the shared buffers, which scratch.h allocates. A *row* is one token of the batch, and a
 * *tile* is up to TILE_ROWS rows that are multiplied at once.
 */
#ifndef DSPARK_STEP_STAGES_CONTEXT_H
#define DSPARK_STEP_STAGES_CONTEXT_H

#include "../common.h"
#include "../matmul/activations.h"
#include "../matmul/tile.h"
#include "../simd/simd.h"
#include "../step.h"
#include "../threads/work_stealing.h"

/* A matmul takes its rows in *chunks* of about this many bytes of activations, so that they stay in the L2 cache. */
#define CHUNK_BYTES (192 << 10)
/* The most tiles in a chunk of `chunk_tasks`, which sizes a thread's buffers for their products. */
#define MAX_CHUNK_TILES 16
/* Gated DeltaNet applies this many rows to one part of its recurrent state, while that part is in the L1 cache. */
#define DELTA_ROWS 8
/* Up to this many rows, attention also parallelises over KV splits. More rows have enough queries for all threads. */
#define MAX_DECODE_ROWS 16
/* Sparse attention's indexer scores the KV blocks for this many rows at a time, which bounds the scores' memory. */
#define INDEXER_BATCH_ROWS 32

/* Where a row's token belongs in the KV cache. */
typedef struct {
    int64_t slot, position;
} row_location;

/* The largest logit of a row among those that one thread has computed. */
typedef struct {
    float logit;
    int32_t token;
} argmax_candidate;

/* Rows that go through one expert together. An expert with more than a chunk of rows has several batches. */
typedef struct {
    int64_t expert;
    int64_t first_choice; /* the batch's start in `moe_routing.sorted_choices` */
    int64_t row_count;
    int64_t intermediate_row; /* its start in `moe_routing.intermediate`, at a tile boundary */
} expert_batch;

/* The routing of the current MoE layer. A *choice* is one of a row's top-k experts; choice c belongs to row c / k. */
typedef struct {
    float *scores;           /* [rows, experts rounded up to BLOCK]: the router's logits */
    int32_t *experts;        /* [choices]: the chosen expert, or -1 if another rank holds it */
    float *weights;          /* [choices]: the routing weight */
    int32_t *sorted_choices; /* the choices, sorted by expert */
    int32_t *expert_ends;    /* [experts]: where each expert's choices end in `sorted_choices` */
    expert_batch *batches;
    int64_t batch_count;
    activations intermediate; /* the input of the experts' down projections */
    float *outputs;           /* [choices, hidden_size]: the experts' outputs before weighting */
} moe_routing;

/* The buffers of a model with several residual streams. See layers/hyper_connections.h. */
typedef struct {
    float *values;        /* [rows, streams, hidden_size] */
    float *norm_scales;   /* [rows, streams]: the inverse of each stream's root mean square */
    float *low_rank;      /* [rows, streams, low rank]: each stream's term of the mixer's down projection */
    float *inject_scores; /* [rows, source stream, destination stream] */
    float *mixed;         /* [rows, hidden_size]: the mixer's output */
} stream_buffers;

/* The KV blocks that each row attends to in the current block-sparse layer. See layers/indexer.h. */
typedef struct {
    int needs_queries; /* whether any row exceeds `selected_blocks`, so that blocks must be scored */
    float *queries;    /* [rows, indexer heads, indexer head_dim] */
    range rows;        /* the rows whose blocks are being scored */
    float *scores;     /* [those rows, score_stride] */
    int64_t score_stride;
    int32_t *blocks; /* [rows, selected_blocks], ascending; written only for rows that exceed that number */
} block_selection;

typedef struct thread_context thread_context;
typedef void stage_fn(const thread_context *);

/* How the rows of `sublayer_input` become the input of the next matmul. See input_norm.h. */
typedef struct {
    const float *weight; /* the RMSNorm weight, or NULL to quantise the rows without a norm */
    int64_t row_count;
    const matrix *consumers[5]; /* the matrices that read the result (with the same Hadamard rotation), then NULL */
    const int32_t *row_indices; /* the rows to take, or NULL for the first `row_count` */
    float *float_output;        /* where to write the normed rows in fp32 too, or NULL */
} norm_request;

/* The parameters of an all-reduce, which computes residual += scale * norm(the sum over all ranks). */
typedef struct {
    int64_t quant_bytes; /* the size of a value in transit, 1 or 2 */
    float scale;
    const float *norm; /* NULL for no norm */
    /* If these are set, the routed and the shared experts are reduced and normed separately, and then added. */
    const float *routed_norm, *shared_norm;
} all_reduce_spec;

struct thread_context {
    /* The driving thread sets these parameters between stages. */
    stage_fn *stage;
    work_queues queues;
    int64_t layer_index;
    int64_t tap_index; /* the next entry of `pass->tap_layers` to write */
    /* The tensor that the tensor-parallel ranks compute in shards and all-gather next. */
    enum { SHARDED_HEADS, SHARDED_FFN, SHARDED_RESIDUAL } sharded_tensor;
    int64_t shard_floats; /* the stride from one rank's shard to the next in `shards` */
    all_reduce_spec all_reduce;
    int64_t slice_start; /* the row of the whole pass at which `residual` begins; see `run_slices` */
    int overlaps;        /* whether further slices of rows are computed during this slice's all-reduce */
    norm_request norm;
    const stream_mixer *mixer;
    const block_convolution *convolution;
    const float *output_norm; /* the RMSNorm weight for the current sublayer's output, or NULL */

    /* These are the arguments of the pass. */
    const network *net;
    const kv_cache *cache;
    const pass_args *pass;
    const tap_inputs *tap_inputs; /* NULL unless the pass fills a drafter's KV cache from taps */
    const openmp_threads *openmp; /* NULL for dspark's own thread pool */

    int thread_index, thread_count; /* in the current stage, like ggml's ith and nth */
    int max_threads;                /* the most that any stage may use */

    /* All threads share these buffers. */
    float *residual;         /* [rows, hidden_size]: the residual stream */
    float *sublayer_output;  /* [rows, hidden_size]: an output that is not yet added to the residual stream */
    float *convolved;        /* [rows, hidden_size]: a sublayer's input after DFlash 2's convolution */
    float *per_layer_inputs; /* [rows, layers, width of one input] */
    float *queries;          /* [KV heads, rows, query heads per KV head, head_dim] */
    float *projected;        /* [rows, width]: attention's gate, DeltaNet's projections, n-gram keys or kernels */
    float *shards;           /* [ranks, shard_floats]: the all-gather buffer, each [rows, that rank's columns] */
    char *quantized_sums;    /* [slices, ranks, rows of the slice, bytes per row]: the all-reduce buffer */
    float *rounding_errors;  /* [rows, hidden_size]: the error feedback of the 8-bit all-reduce */
    row_location *locations; /* [rows] */
    argmax_candidate *argmax_candidates; /* [max_threads, logit_count] */
    char *partials;                      /* an `attention_partial` for each query and KV split that threads share */
    _Atomic int *splits_done;            /* a counter of finished splits per query batch, 0 between stages */
    int64_t partial_count;
    int64_t max_head_dim;
    activations normed;           /* the normed input of a sublayer */
    activations attention_output; /* the input of attention's output projection */
    activations intermediate;     /* the input of the FFN's down projection, and of some rarer matmuls */
    moe_routing routing;
    stream_buffers streams;
    block_selection selection;
    char *thread_scratch; /* [max_threads, thread_scratch_bytes]: the memory of the buffers below */
    size_t thread_scratch_bytes;
    int64_t max_in_features; /* over all matrices */

    /* Each thread has its own copy of these buffers. */
    activations local_normed;         /* the replacement of `normed` for up to one tile of rows */
    activations gathered;             /* the rows of one expert batch, or one chunk of a mixer's input */
    super_block_scales *super_scales; /* Q4_K's activation scales; see `with_super_scales` */
    float *row_buffer;                /* one temporary row, as wide as the widest embedding */
    output_tile *head_products;       /* [panels of a head, tiles of a chunk]: see `qkv_projection` */
    float *attention_scores;          /* [queries of a batch, padded_stride(KV_SPLIT)] */
    char *local_partials;             /* [2, queries of a batch]: the merged splits so far, and the next split */
    float *delta_rows;                /* [DELTA_ROWS, the query, key and value of one head] */
    float *delta_state;               /* a copy of one head's state, for rows that may be rolled back */
};

INLINE const decoder_layer *current_layer(const thread_context *ctx) { return ctx->net->layers + ctx->layer_index; }

/* Return the number of rows in a chunk, in whole tiles. It allows three bytes per activation. */
INLINE int64_t chunk_rows(int64_t in_features) { return round_up(CHUNK_BYTES / (3 * in_features) + 1, TILE_ROWS); }

INLINE int64_t streams_width(const network *net) { return net->stream_count * net->hidden_size; }

/* Return a row of the input of attention, the FFN or the LM head, before its norm. */
INLINE const float *sublayer_input(const thread_context *ctx, int64_t row)
{
    return (ctx->net->stream_count ? ctx->streams.mixed : ctx->residual) + row * ctx->net->hidden_size;
}

/* Return the segment (the request) that a row belongs to. */
INLINE const segment *segment_of(const thread_context *ctx, int64_t row)
{
    const segment *seg = ctx->pass->segments;
    while (row >= seg->first_row + seg->row_count)
        seg++;
    return seg;
}

/* In a Gated DeltaNet layer, a row of `projected` is | qkv | b | a | z |, each padded to whole blocks. These are the
 * columns at which b, a and z begin, and the total width. */
typedef struct {
    int64_t b, a, z, width;
} delta_columns;

INLINE delta_columns delta_columns_of(const delta_layer *delta)
{
    const int64_t b = delta->qkv.out_features;
    const int64_t heads = round_up(delta->b.out_features, BLOCK);
    return (delta_columns){b, b + heads, b + 2 * heads, b + 2 * heads + delta->z.out_features};
}

/* Return the rows of an MTP head's input projection, which has one for each residual stream of each token. */
INLINE int64_t mtp_input_rows(const thread_context *ctx)
{
    return ctx->pass->rows * max_i64(1, ctx->net->stream_count);
}

#endif
