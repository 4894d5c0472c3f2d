/* Compiles all kernels with the compiler's generic vectors. They are the fallback for other CPUs, and the reference
 * that the other instruction sets are checked against. simd/simd.h explains the parameters.
 */
#define LANES 4
#define TILE_ROWS 4
#define SIMD_BACKEND "plain.h"
#define KERNEL_TABLE_NAME step_plain
#include "../kernel_table.h"
