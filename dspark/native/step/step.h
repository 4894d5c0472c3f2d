/* A whole pass of a decoder over packed weights: what Python describes, and what the parts share.
 *
 * Everything that Python fills in is made of pointers, 64-bit integers and doubles, so that the layout has no gaps:
 * dspark/native/step_library.py repeats these structures field by field.
 */
#ifndef DSPARK_STEP_H
#define DSPARK_STEP_H

#include <stddef.h>
#include <stdint.h>

#if defined(__x86_64__)
#define STEP_X86
#elif defined(__aarch64__) && (defined(__linux__) || defined(__APPLE__)) && (__clang_major__ >= 11 || __GNUC__ >= 10)
#define STEP_ARM
#endif

#define INLINE static inline __attribute__((always_inline, unused))
#define EXPORT __attribute__((visibility("default")))

/* Inputs that share a scale, of weights and of activations alike. No panel has more columns. */
#define BLOCK 32
#define LARGEST_HEAD 512
#define LARGEST_CONVOLUTION 16

INLINE int64_t up(int64_t n, int64_t to) { return (n + to - 1) / to * to; }
INLINE int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE int64_t greater(int64_t a, int64_t b) { return a > b ? a : b; }

/* How the weights of a matrix are stored. The packed formats keep the file's own codes and scales. */
enum format {
    FORMAT_F32,
    FORMAT_F16,
    FORMAT_BF16,
    FORMAT_Q8,  /* 8-bit codes, a scale per block: GGUF's Q8_0 */
    FORMAT_Q40, /* 4-bit codes around 8, a scale per block: Q4_0 */
    FORMAT_Q4,  /* 4-bit codes, scale and minimum: Q4_1 */
    FORMAT_Q5,  /* 5-bit codes, scale and minimum: Q5_0, Q5_1 */
    FORMAT_Q4K, /* 4-bit codes, scales and minima that are themselves scaled over 256 inputs: Q4_K */
    FORMAT_Q5K, /* the same with 5-bit codes: Q5_K */
    FORMAT_Q6K, /* 6-bit codes, a scale per 16 inputs, scaled over 256: Q6_K */
    FORMAT_Q2K, /* 2-bit codes, a scale and a minimum of 4 bits per 16 inputs, scaled over 256: Q2_K */
    /* From here on a code is a place in a table of values, see panels.h. */
    FORMAT_MXFP4, /* 4-bit places, a power of two per block */
    FORMAT_NVFP4, /* 4-bit places, a scale per 16 inputs */
    FORMAT_IQ4NL, /* 4-bit places, a scale per block */
    FORMAT_IQ4XS, /* 4-bit places, a scale per block, scaled over 256 */
    FORMAT_Q3K,   /* 3-bit places, a scale per 16 inputs, scaled over 256 */
    FORMAT_TQ,    /* 2-bit places, a scale per block, scaled over 256: TQ1_0, TQ2_0 */
    /* These lie like one of the above, and have a table of their own. */
    FORMAT_IQ3S,
    FORMAT_IQ3XXS,
    FORMAT_IQ2, /* IQ2_XXS, IQ2_XS, IQ2_S */
    FORMAT_IQ1M,
    FORMAT_IQ1S,
    FORMATS
};

/* y = x @ w^T (+ bias). `outputs` and `inputs` are the matrix's own; the panels are padded to whole ones.
 * narrow: the weights meet activations of 8 bits instead of 16, which takes half as long. */
typedef struct {
    void *panels;
    const float *bias;
    const float *factors; /* of the weights, one for each BLOCK of outputs; NULL but for NVFP4 */
    int64_t format, narrow, outputs, inputs, column_bytes;
} matrix;

/* The experts of a layer; `Experts` in dspark/models/config.py says what they compute. */
typedef struct {
    matrix router;
    matrix gate, up, down; /* of all experts, one below the other */
    const float *router_norm, *input_norm;
    /* NULL where there are none. `scales` has a number for each expert. */
    const float *scales, *output_norm, *shared_norm, *shared_gate;
} mixture;

/* What a layer with the gated delta rule has in place of q, k and v; shapes.py names the tensors. */
typedef struct {
    matrix qkv, z, b, a;
    const float *convolution; /* [taps, outputs of qkv] */
    const float *decay, *dt, *norm;
    int64_t number; /* among such layers */
} delta_layer;

typedef struct {
    int64_t layers, key_heads, value_heads, key_dim, value_dim, taps, tiled;
    int64_t sigmoid_gate; /* 1: the output gate's activation is the sigmoid, not SiLU */
} delta_sizes;

/* What makes one input of several residual streams; see `HyperConnections` in dspark/models/config.py, and streams.h.
 */
typedef struct {
    matrix down;         /* outputs [stream, rank], each of which reads only its stream */
    matrix up;           /* outputs [hidden / BLOCK, stream, BLOCK] */
    const float *norm;   /* [stream, hidden] */
    const float *inject; /* [stream that is read, stream that is written, hidden], times `norm`; NULL before the head */
} mixer;

/* See `Ngrams` in dspark/models/config.py, and ngrams.h. In a network without n-grams, the matrices have no outputs. */
typedef struct {
    matrix key, value;
    const float *key_norm, *query_norm, *convolution_norm; /* [stream, hidden] */
    const float *convolution;                              /* [taps, stream, hidden], the oldest tap first */
    int64_t layer;                                         /* the one that it comes before */
    int64_t taps, dilation;
} ngram_layer;

/* What selects the blocks that a layer attends to; see `Indexer` in dspark/models/config.py, and indexer.h. */
typedef struct {
    matrix q, k;
    const float *q_norm, *k_norm;
    int64_t number; /* among the layers with attention */
} indexer;

/* The sizes of all indexers. They are 0 where attention is dense. */
typedef struct {
    int64_t layers, heads, head_dim, block_positions, selected_blocks;
} sparse_sizes;

/* A matrix that a layer lacks has no outputs. Without k it reads the keys and values of an earlier layer, and with k
 * but without v it takes its values from the keys. */
typedef struct {
    const float *input_norm, *post_norm;
    const float *q_norm, *k_norm, *v_norm; /* NULL without norms of the heads */
    /* NULL where the outputs of attention and MLP are added as they are */
    const float *attention_output_norm, *mlp_output_norm;
    /* [positions, rotated]; neighbours are a pair, the sine of the first is negative */
    const float *cosine, *sine;
    const float *sinks; /* [heads], or NULL */
    const float *own_input_norm;
    matrix q, k, v, out, gate, up, down;
    matrix own_input_gate, own_input_out; /* around the layer's own input */
    matrix attention_gate;
    mixture experts;
    delta_layer delta;
    int64_t window; /* positions that a query sees, its own included; 0 for all */
    int64_t kv_heads, head_dim;
    int64_t rotated;                           /* so many first numbers of a head, a multiple of BLOCK */
    int64_t heads_before, numbers_before;      /* in a position's keys, before those that it reads */
    int64_t in_ring;                           /* 1: those lie in the cache's `rings` */
    int64_t bidirectional_images;              /* 1: the tokens of an image attend to each other in both directions */
    double query_scale;                        /* besides 1 / sqrt(head_dim) */
    double scalar;                             /* of the residual stream behind it */
    mixer attention_mixer, feed_forward_mixer; /* with several streams, in place of `input_norm` and `post_norm` */
    indexer indexer;
} layer;

typedef struct {
    const layer *layers;
    const float *norm, *own_inputs_norm;
    matrix embedding, head;
    matrix own_inputs_embedding, own_inputs_projection; /* give the inputs of all layers side by side */
    int64_t layer_count, hidden, heads, vocabulary, positions;
    int64_t kept_heads, kept_numbers; /* of a position's keys in all layers that keep every position */
    int64_t ring_heads, ring_numbers; /* and in the others */
    int64_t whole_block; /* 1: a request's new rows see each other in both directions, as a drafter's block does */
    int64_t gelu;        /* 1: the gate's activation is GELU in its tanh form, not SiLU */
    int64_t expert_count, active_experts, softmax_of_all;
    int64_t limited_silu; /* 1: experts with a limit are SiLU's, as DeepSeek's are, and not those of gpt-oss */
    double epsilon, embedding_scale, residual_scale, logit_scale;
    double logit_cap, expert_limit; /* 0 for none */
    delta_sizes delta;
    /* An MTP head begins with this product of a token's embedding and a hidden state, each normed, in that order. */
    matrix join;
    const float *join_embedding_norm, *join_hidden_norm;
    int64_t stream_count; /* 0 for the usual single residual stream, which has no mixers */
    mixer last_mixer;     /* in place of `norm` */
    ngram_layer ngrams;
    sparse_sizes sparse;
} network;

/* Keys and values [slot, layer, kv_head, length * head_dim], see attention.h; length is a multiple of BLOCK. They are
 * floats, halves or integers, as `number_bytes` and `is_int16` say; bytes have scales [slot, layer, kv_head, 2,
 * length]. */
typedef struct key_values {
    char *keys, *values;
    float *scales;
    int64_t slots, length, number_bytes;
    float *states; /* [slot, layer, value head, key_dim * value_dim] of the layers with the delta rule */
    float *inputs; /* [slot, position % kept_rows, such a layer, its outputs of qkv, b and a] */
    int64_t kept_rows;
    /* Of the layers that keep only a window: there a position lies at position % length. */
    const struct key_values *rings;
    /* The indexers' keys are floats if those above are, and else halves. */
    char *raw_index_keys; /* [slot, layer, length, head_dim] */
    char *block_keys;     /* [slot, layer, length / block_positions, head_dim] */
    float *ngram_inputs;  /* [slot, position % ngram_ring_rows, stream, hidden] */
    int64_t ngram_ring_rows;
    int64_t is_int16; /* 1: keys and values of two bytes are integers, not halves. Never with an indexer */
} key_values;

/* New tokens of one request: `count` rows from `first_row` on, at positions start, start + 1 ... of `slot`.
 * A recurrent state stands at the position `settled` before the pass, and at `firm` after it. */
typedef struct {
    int64_t slot, start, first_row, count, settled, firm;
} segment;

/* The ranks that share a network. Either each has some outputs of every matrix, and they gather what the next one
 * reads, or they use the compact exchange of all_reduce.h. */
typedef struct {
    /* parts [size, bytes]: this rank's is there, and the others are filled in. Anything but 0 ends the pass. */
    int (*gather)(void *context, void *parts, int64_t bytes);
    /* Starts a gather without waiting, or is NULL. While any are posted, `gather` completes the oldest of them. */
    int (*post)(void *context, void *parts, int64_t bytes);
    void *context;
    /* [3, size + 1]: each rank's columns of the attended heads, the MLP and the residual stream, where they gather */
    const int64_t *bounds;
    uint64_t *routing_digest; /* a running hash of all chosen experts, which must be equal on all ranks */
    int64_t rank, size;
    int64_t split_embedding; /* 1: a token whose row another rank has is -1 */
    int64_t code_bytes;      /* of a value in the compact exchange, 1 or 2; 0 where the ranks gather */
} rank_group;

/* What a pass reads besides token ids if one of its sequences has images. Each array has an entry for every row. */
typedef struct {
    const int64_t *span_ends; /* the position after the image that the row belongs to, or 0 for text */
    const float *embeddings;  /* [rows, hidden]: the input of an image's row */
    /* [rows, rotated]: with M-RoPE, these replace the rows of the layers' tables. NULL otherwise. */
    const float *cosine, *sine;
    /* The same for the first position of each row's block, if the network also has indexers. */
    const float *block_cosine, *block_sine;
} image_inputs;

typedef struct {
    const int32_t *tokens;
    const segment *segments;
    const int32_t *tap_layers; /* ascending; one beyond the layers is the last tap, see `tap` in stages.h */
    uint16_t *taps;            /* [rows, the widths of all taps] in bf16 */
    const int32_t *logit_rows;
    float *logits; /* [logit_count, vocabulary rounded up to BLOCK] */
    float *hidden; /* [logit_count, hidden]: what the head read */
    int32_t *best; /* [logit_count], or NULL: the first of each row's largest logits; -1 if that is not finite */
    void *scratch;
    int64_t scratch_bytes, rows, segment_count, tap_count, logit_count;
    const rank_group *group; /* NULL where the network is whole */
    const float *before;     /* [rows, streams, hidden]: the hidden states that `join` reads */
    /* NULL, or for a measurement: the last member works at half its speed, and all add up here how long their shares
     * would have taken at full speed. */
    int64_t *work_ns;
    const image_inputs *images;    /* NULL if all sequences are text */
    const float *ngram_embeddings; /* [rows, inputs of the n-gram layer] */
    float *streams;                /* NULL, or [logit_count, streams, hidden]: what the last mixer read */
    /* NULL, or for a measurement: the pass adds the bytes of the distinct experts that its rows chose in each layer. */
    int64_t *expert_bytes;
} pass;

/* Positions that a drafter's layers read without computing them: their keys and values are made from the target's
 * hidden states. The segments of a pass say where the rows belong. */
typedef struct {
    matrix taps_to_hidden;
    const float *norm;
    const uint16_t *taps; /* [rows, inputs of taps_to_hidden] in bf16 */
} tapped;

/* Threads for work between torch's operators. `openmp` is GOMP_parallel of torch's library, because two teams on the
 * same cores starve each other; with NULL the process's own team works. */
typedef struct {
    void (*openmp)(void (*work)(void *), void *context, unsigned threads, unsigned flags);
    int64_t threads;
} crew;

/* y [rows, outputs rounded up to BLOCK] = x [rows, inputs] @ weight^T, plus `base` of y's shape unless it is NULL. */
typedef struct {
    matrix weight;
    const float *x, *base;
    float *y;
    void *scratch;
    int64_t scratch_bytes, rows;
    const crew *crew; /* NULL unless torch's threads are at work too */
} product;

/* A matrix as its file has it: an output's codes are `stride` bytes after those of the one before. FP8 has a scale for
 * each square of `tile`, which is STORED_TILE or BLOCK; for bf16 it is 0. Inputs are multiples of STORED_TILE. */
#define STORED_TILE 128
typedef struct {
    const uint8_t *codes, *scales;
    int64_t stride, scale_stride, tile;
} stored_matrix;

/* y [rows, outputs] = x [rows, inputs] @ weight^T, for FP8 and bf16. */
typedef struct {
    stored_matrix weight;
    int64_t outputs, inputs;
    const float *x;
    float *y;
    int64_t rows;
} stored_product;

/* Experts `first` to `first + count - 1`, one below the other as in a `mixture`. They compute `limited_silu`. */
typedef struct {
    matrix gate, up, down;
    int64_t first, count;
    double limit;
} experts;

/* y [rows, width] = the sum of weights [rows, k] times the experts `chosen` [rows, k] at x [rows, width]. A row chooses
 * an expert once at most, and one that is not held counts as zero. */
typedef struct {
    const float *x, *weights;
    const int64_t *chosen;
    float *y;
    void *scratch;
    int64_t scratch_bytes, rows, k;
} routed;

/* Calls `work(context)` in up to that many threads, which divide the job among themselves. */
void dspark_crew_run(const crew *c, void (*work)(void *), void *context);

/* Between `begin` and `end` the process's team belongs to the caller and stays awake; a second caller waits. `share`
 * returns when `work(context, number, members)` has run once for every number, in whichever thread. A job has no more
 * members than `begin` got. `run` is all three. */
void dspark_team_begin(int members);
void dspark_team_share(void (*work)(void *, int, int), void *context, int members);
void dspark_team_end(void);
EXPORT void dspark_team_run(void (*work)(void *, int, int), void *context, int members);

/* A measurement of arithmetic alone: so many products, of floats or else of bytes. */
typedef struct {
    int64_t count, in_floats;
} bare_products;

/* The code for one set of instructions. What returns a size returns 0, or does nothing and returns the bytes of
 * scratch memory that it needs. */
typedef struct {
    size_t (*run)(const network *, const key_values *, const pass *, const tapped *, int threads);
    size_t (*multiply)(const product *, int threads);
    void (*read_column)(const matrix *, int64_t column, float *out);
    void (*multiply_stored)(const stored_product *, const crew *);
    size_t (*sum_experts)(const experts *, const routed *, const crew *);
    void (*only_multiply)(void *bare_products, int number, int members);
    int columns; /* of a panel */
    int weaves;  /* see `is_woven` in panels.h */
    int raises;  /* 1: narrow Q8 lies in panels without its sign */
} step_code;

/* By the numbers of step_library.INSTRUCTIONS. */
extern const step_code *const step_codes[];

#endif
