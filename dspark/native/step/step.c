/* The entry points that Python calls through ctypes. They detect the CPU's features, and forward each call to the
 * kernels of the instruction set that Python has chosen.
 */
#include "common.h"
#include "step.h"
#include "threads/threadpool.h"

#if defined(STEP_X86)
#include "x86_features.h"
#elif defined(STEP_ARM) && defined(__APPLE__)
#include <sys/sysctl.h>

static int has_cpu_feature(const char *feature)
{
    int present = 0;
    size_t size = sizeof present;
    return !sysctlbyname(feature, &present, &size, NULL, 0) && present;
}
#elif defined(STEP_ARM)
#include <sys/auxv.h>
#endif

/* Raise this whenever an argument or a structure changes its meaning. step_library.py refuses another version. */
#define INTERFACE 31

/* The instruction sets, in the order of INSTRUCTIONS in step_library.py. */
enum { PLAIN, AVX2, AVX_VNNI, AVX512, VNNI, DOTPROD, I8MM };
extern const kernel_table step_plain, step_avx2, step_avx_vnni, step_avx512, step_vnni, step_dotprod, step_i8mm;

const kernel_table *const kernel_tables[] = {
    [PLAIN] = &step_plain,
#if defined(STEP_X86)
    [AVX2] = &step_avx2,
/* A build for one machine defines NO_AVX_VNNI or NO_AVX512 if its CPU lacks them, which saves compile time. */
#ifndef NO_AVX_VNNI
    [AVX_VNNI] = &step_avx_vnni,
#endif
#ifndef NO_AVX512
    [AVX512] = &step_avx512,     [VNNI] = &step_vnni,
#endif
#elif defined(STEP_ARM)
    [DOTPROD] = &step_dotprod,
    [I8MM] = &step_i8mm,
#endif
};

EXPORT int dspark_step_interface(void) { return INTERFACE; }

/* Return a mask in which bit i is set if this CPU can run instruction set i. */
EXPORT int dspark_step_instructions(void)
{
    int usable = 1 << PLAIN;
#if defined(STEP_X86)
    const int features = x86_features();
    if (features & X86_AVX2)
        usable |= 1 << AVX2;
#ifndef NO_AVX_VNNI
    if (features & X86_AVX_VNNI)
        usable |= 1 << AVX_VNNI;
#endif
#ifndef NO_AVX512
    if (features & X86_AVX512)
        usable |= 1 << AVX512;
    if (features & X86_VNNI)
        usable |= 1 << VNNI;
#endif
#elif defined(STEP_ARM) && defined(__APPLE__)
    /* Every ARM Mac has the dot product instructions. The i8mm extension came with the M2. */
    usable |= 1 << DOTPROD;
    if (has_cpu_feature("hw.optional.arm.FEAT_I8MM"))
        usable |= 1 << I8MM;
#elif defined(STEP_ARM)
    /* These bits are HWCAP_ASIMDDP and HWCAP2_I8MM, which older C libraries do not name. */
    const int dotprod = getauxval(AT_HWCAP) >> 20 & 1;
    const int i8mm = getauxval(AT_HWCAP2) >> 13 & 1;
    if (dotprod)
        usable |= 1 << DOTPROD;
    if (dotprod && i8mm)
        usable |= 1 << I8MM;
#endif
    return usable;
}

/* Run a forward pass. If `taps` is not NULL, only fill a drafter's KV cache from them. */
EXPORT size_t dspark_step_pass(int instruction_set, const network *net, const kv_cache *cache, const pass_args *args,
                               const tap_inputs *taps, int threads)
{
    return kernel_tables[instruction_set]->forward(net, cache, args, taps, threads);
}

EXPORT size_t dspark_step_encode(int instruction_set, const encoder_args *args, int threads)
{
    return kernel_tables[instruction_set]->encode(args, threads);
}

EXPORT size_t dspark_step_matmul(int instruction_set, const matmul_args *args, int threads)
{
    return kernel_tables[instruction_set]->matmul(args, threads);
}

/* Apply a drafter's Markov head, a low-rank bigram correction: y = base_logits + embedding[previous_token] @ weight^T.
 * The embedding is left in `args->x` for the caller. */
EXPORT size_t dspark_step_markov(int instruction_set, const matrix *embedding, int64_t previous_token,
                                 const float *base_logits, matmul_args *args, int threads)
{
    args->addend = base_logits;
    kernel_tables[instruction_set]->dequantize_column(embedding, previous_token, (float *)args->x);
    return dspark_step_matmul(instruction_set, args, threads);
}

EXPORT void dspark_step_row_major_matmul(int instruction_set, const row_major_matmul_args *args,
                                         const openmp_threads *openmp)
{
    kernel_tables[instruction_set]->row_major_matmul(args, openmp);
}

EXPORT size_t dspark_step_experts(int instruction_set, const expert_shard *shard, const moe_args *args,
                                  const openmp_threads *openmp)
{
    return kernel_tables[instruction_set]->sum_experts(shard, args, openmp);
}

typedef struct {
    const char *start;
    int64_t bytes;
} memory_region;

/* Touch every cache line in one thread's share of some memory. */
static void read_cache_lines(void *context, int thread_index, int thread_count)
{
    const memory_region *memory = context;
    const int64_t half_share_bytes = memory->bytes / thread_count / 2;
    const volatile char *src = memory->start + 2 * half_share_bytes * thread_index;
    /* Reading two halves side by side keeps more cache misses in flight than one stream would. */
    for (int64_t i = 0; i < half_share_bytes; i += 64)
        for (const volatile char *line = src + i; line < src + 2 * half_share_bytes; line += half_share_bytes) {
            __builtin_prefetch((const char *)line + 2048);
            (void)*line;
        }
}

/* Read memory and compute nothing. Benchmarks time this to find the bandwidth limit of a pass. */
EXPORT void dspark_step_benchmark_read(void *memory, int64_t bytes, int threads)
{
    dspark_threadpool_run(read_cache_lines, &(memory_region){memory, bytes}, threads);
}
