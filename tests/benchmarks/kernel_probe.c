/* Calls the hot kernels of one instruction set between two markers, while QEMU logs every executed instruction for
 * bench_kernel_model.py. That script defines these macros:
 *
 *   ISA_FILE    the set's file in isa/. Its table of kernels is made static, so only what is named here gets compiled.
 *   PROBES      the cases, as calls of the macros in `main`
 *   ROW_COUNTS  the numbers of rows (tokens) in a matmul
 *
 * Kernels are called through volatile pointers, so that the compiler cannot specialise them for these arguments.
 */

/* With GCC, the set's features would otherwise stay enabled for the rest of this file. */
#pragma GCC push_options
#include ISA_FILE
#pragma GCC pop_options

#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

/* The script finds these functions by name. Their bodies differ, so that the compiler does not merge them. */
#define MARKER __attribute__((noinline, used)) static
MARKER void trace_begin(void) { __asm__ volatile("nop" ::: "memory"); }
MARKER void trace_end(void) { __asm__ volatile("nop; nop" ::: "memory"); }

/* Trace one call. The script divides its figures by `units`. */
#define TRACE(name, rows, units, ...)                                                                                  \
    do {                                                                                                               \
        printf("%s %d %d\n", name, (int)(rows), (int)(units));                                                         \
        trace_begin();                                                                                                 \
        __VA_ARGS__;                                                                                                   \
        trace_end();                                                                                                   \
    } while (0)

#ifdef STEP_X86
#include <ucontext.h>

/* Step over an instruction of AVX-512 or VNNI, which QEMU lacks. The results are then wrong, but the kernels' loops do
 * not depend on them. The instruction is | VEX or EVEX prefix | opcode | ModRM | SIB | displacement | immediate |. */
MARKER void skip_instruction(int signal_number, siginfo_t *info, void *context)
{
    enum { VEX2 = 0xc5, VEX3 = 0xc4, EVEX = 0x62, MAP_0F = 1, MAP_0F3A = 3 };
    greg_t *address = &((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
    const uint8_t *code = (const uint8_t *)*address;
    if (code[0] != VEX2 && code[0] != VEX3 && code[0] != EVEX)
        abort();
    const int map = code[0] == VEX2 ? MAP_0F : code[1] & 7;
    code += code[0] == VEX2 ? 2 : code[0] == VEX3 ? 3 : 4;
    const int opcode = *code++;
    const int modrm = *code++;
    const int mode = modrm >> 6;
    const int has_sib = mode != 3 && (modrm & 7) == 4;
    const int base = (has_sib ? *code++ : modrm) & 7;
    if (mode == 1)
        code += 1;
    else if (mode == 2 || (mode == 0 && base == 5))
        code += 4;
    /* These are the shifts, shuffles, comparisons, insertions and extractions with an immediate operand. */
    const int has_immediate = (opcode >= 0x70 && opcode <= 0x73) || (opcode >= 0xc2 && opcode <= 0xc6);
    if (map == MAP_0F3A || (map == MAP_0F && has_immediate))
        code += 1;
    *address = (greg_t)code;
}
#endif

enum { HEAD_DIM = 128, POSITIONS = 128, ROW_LENGTH = 2048, QUANTIZED_INPUTS = 512 };
static _Alignas(64) char weights[1 << 18], inputs[1 << 18], outputs[1 << 16];
static _Alignas(64) float floats[1 << 14], scores[1 << 14];

/* The unit is 256 weights of one output, for one row. */
static void probe_matmul(const char *name, quantized_kernel *volatile kernel, int format)
{
    static super_block_scales super_scales[8];
    const int row_counts[] = {ROW_COUNTS};
    for (size_t i = 0; i < sizeof row_counts / sizeof *row_counts; i++) {
        const int rows = row_counts[i];
        const int super_blocks = rows == 1 ? 8 : 2;
        TRACE(name, rows, rows * PANEL_COLUMNS * super_blocks,
              kernel(rows, weights, inputs, 8 * super_blocks, (void *)outputs, format, super_scales));
    }
}

/* The unit is one query and one position, which is also 256 multiply-adds. */
static void probe_attention(const char *name, __typeof__(attend_floats) *volatile attend, int format)
{
    const kv_head_view kv = {weights, inputs, .capacity = POSITIONS, .head_dim = HEAD_DIM, .format = format};
    const int query_counts[] = {ROW_COUNTS};
    range visible[TILE_ROWS];
    attention_partial *partials[TILE_ROWS];
    for (int query = 0; query < TILE_ROWS; query++) {
        visible[query] = (range){0, POSITIONS};
        partials[query] = (attention_partial *)(outputs + query * (sizeof(attention_partial) + 4 * HEAD_DIM));
    }
    for (size_t i = 0; i < sizeof query_counts / sizeof *query_counts; i++)
        TRACE(name, query_counts[i], query_counts[i] * POSITIONS,
              attend(&kv, floats, query_counts[i], visible, (tree_mask){0}, /*sinks=*/floats, scores, partials,
                     /*prefetcher=*/NULL));
}

/* The unit is 256 activations. */
static void probe_quantizer(const char *name, __typeof__(quantize_row) *volatile quantize, int encoding)
{
    activations buffer = {.in_features = ROW_LENGTH};
    buffer.quants[encoding] = inputs;
    for (int i = 0; i < QUANTIZED_INPUTS; i++)
        floats[i] = (float)(i % 37 - 18);
    TRACE(name, /*rows=*/1, QUANTIZED_INPUTS / 256,
          quantize(&buffer, /*row=*/0, /*first_input=*/0, floats, QUANTIZED_INPUTS));
}

int main(void)
{
#ifdef STEP_X86
    sigaction(SIGILL, &(struct sigaction){.sa_sigaction = skip_instruction, .sa_flags = SA_SIGINFO}, NULL);
#endif
#define MATMUL(name, layout, INT8) probe_matmul(name, gemm_##layout##_##INT8, FORMAT_##layout);
#define ATTENTION(name, kernel, format) probe_attention(name, kernel, format);
#define QUANTIZER(name, encoding) probe_quantizer(name, quantize_row, encoding);
    PROBES
    return 0;
}
