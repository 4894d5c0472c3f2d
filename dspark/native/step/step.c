/* What Python calls: passes and products by the instructions that this processor has. */
#include "step.h"

#if defined(STEP_X86)
#include "../../../proto/dspark_proto/x86.h"
#elif defined(STEP_ARM) && defined(__APPLE__)
#include <sys/sysctl.h>

static int has(const char *feature)
{
    int present = 0;
    size_t size = sizeof present;
    return !sysctlbyname(feature, &present, &size, NULL, 0) && present;
}
#elif defined(STEP_ARM)
#include <sys/auxv.h>
#endif

/* Raised whenever an argument or a structure changes its meaning; step_library.py asks for it. */
#define INTERFACE 22

enum { PLAIN, AVX2, AVX_VNNI, AVX512, VNNI, DOTPROD, I8MM };
extern const step_code step_plain, step_avx2, step_avx_vnni, step_avx512, step_vnni, step_dotprod, step_i8mm;

const step_code *const step_codes[] = {
    [PLAIN] = &step_plain,
#if defined(STEP_X86)
    [AVX2] = &step_avx2,
/* These two shorten a build that stays on a machine which would not use that code. */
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

/* Bit i: instruction set i can be used here. */
EXPORT int dspark_step_instructions(void)
{
    int usable = 1 << PLAIN;
#if defined(STEP_X86)
    const int has = x86_features();
    usable |= !!(has & X86_AVX2) << AVX2;
#ifndef NO_AVX_VNNI
    usable |= !!(has & X86_AVX_VNNI) << AVX_VNNI;
#endif
#ifndef NO_AVX512
    usable |= !!(has & X86_AVX512) << AVX512 | !!(has & X86_VNNI) << VNNI;
#endif
#elif defined(STEP_ARM) && defined(__APPLE__)
    /* Every Mac on ARM has the dot products; the matrices came with the M2. */
    usable |= 1 << DOTPROD | has("hw.optional.arm.FEAT_I8MM") << I8MM;
#elif defined(STEP_ARM)
    /* HWCAP_ASIMDDP and HWCAP2_I8MM, which older C libraries do not name. */
    const int dotprod = getauxval(AT_HWCAP) >> 20 & 1, i8mm = getauxval(AT_HWCAP2) >> 13 & 1;
    usable |= dotprod << DOTPROD | (dotprod & i8mm) << I8MM;
#endif
    return usable;
}

/* A pass over tokens, or with `from` one that makes context rows. */
EXPORT size_t dspark_step_pass(int instructions, const network *n, const key_values *c, const pass *p,
                               const tapped *from, int threads)
{
    return step_codes[instructions]->run(n, c, p, from, threads);
}

EXPORT size_t dspark_step_product(int instructions, const product *p, int threads)
{
    return step_codes[instructions]->multiply(p, threads);
}

/* The Markov head: logits = base + the row of `table` for the token before, times p's weight. That row is left in p->x.
 */
EXPORT size_t dspark_step_markov(int instructions, const matrix *table, int64_t previous, const float *base, product *p,
                                 int threads)
{
    p->base = base;
    step_codes[instructions]->read_column(table, previous, (float *)p->x);
    return dspark_step_product(instructions, p, threads);
}

EXPORT void dspark_step_stored_product(int instructions, const stored_product *p, const crew *c)
{
    step_codes[instructions]->multiply_stored(p, c);
}

EXPORT size_t dspark_step_experts(int instructions, const experts *e, const routed *asked, const crew *c)
{
    return step_codes[instructions]->sum_experts(e, asked, c);
}

static void read_share(void *weights, int number, int members)
{
    const matrix *m = weights;
    const int64_t half = m->outputs * m->column_bytes / members / 2;
    const volatile char *from = (const char *)m->panels + 2 * half * number;
    for (int64_t i = 0; i < half; i += 64) /* two streams keep more lines under way than one */
        for (const volatile char *line = from + i; line < from + 2 * half; line += half) {
            __builtin_prefetch((const char *)line + 2048);
            (void)*line;
        }
}

/* Bring every line of a piece of memory to a core and do nothing else: what no pass over it can beat. */
EXPORT void dspark_step_read(void *memory, int64_t bytes, int threads)
{
    dspark_team_run(read_share, &(matrix){memory, .outputs = 1, .column_bytes = bytes}, threads);
}

EXPORT void dspark_step_only_multiply(int instructions, int64_t count, int in_floats, int threads)
{
    dspark_team_run(step_codes[instructions]->only_multiply, &(bare_products){count, in_floats}, threads);
}
