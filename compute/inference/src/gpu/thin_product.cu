// Multiplies a few rows with a row-major weight in bf16, as fast as the weight can be read.
//
// One warp adds up each sum from the first input to the last, 16 at a time. That is the order of cuBLASLt's unsplit kernels,
// so the bits are theirs.

// A block has OUTPUTS outputs. Its first warp multiplies, and COPIERS more warps copy a chunk of inputs at a time, in UNITS
// units of 16 bytes for each row.
constexpr int OUTPUTS = 16, COPIERS = 2, UNITS = 32, CHUNK = 8 * UNITS;

// Shared memory holds four blocks. They leave registers for the kernels that overlap with them.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(32 * (1 + COPIERS), 5)

// The inputs are a multiple of 8. No kernel that is still running may write `weight`.
template <int ROWS, int STAGES>
INLINE void multiply(float* out, const bf16* x, const bf16* weight, const float* bias, int rows, int inputs, int outputs, int adds) {
#if __CUDA_ARCH__ >= 800
    // A stage has the rows of the weight, then those of `x`. Unit u of row r is at u ^ r % 8, so that rows use different banks.
    __shared__ __align__(128) uint4 ring[STAGES][OUTPUTS + ROWS][UNITS];
    const int copier = (int)threadIdx.x / 32 - 1, lane = threadIdx.x % 32, first = blockIdx.x * OUTPUTS;
    const int chunks = (inputs + CHUNK - 1) / CHUNK;

    // Zeros follow the last input.
    auto fetch_row = [&](int chunk, int stage, int row, const bf16* from) {
        const int input = chunk * CHUNK + 8 * lane;
        copy_async(shared_address(&ring[stage][row][lane ^ row % 8]), from + min(input, inputs - 8), input < inputs ? 16 : 0);
    };
    auto fetch_weights = [&](int chunk, int stage) {
        if (copier < 0 || chunk >= chunks) return;
#pragma unroll
        for (int i = 0; i < OUTPUTS; i += COPIERS) fetch_row(chunk, stage, i + copier, weight + (i64)min(first + i + copier, outputs - 1) * inputs);
    };
    auto fetch_x = [&](int chunk, int stage) {
        if (copier < 0 || chunk >= chunks) return;
#pragma unroll 1
        for (int row = copier; row < rows; row += COPIERS) fetch_row(chunk, stage, OUTPUTS + row, x + (i64)row * inputs);
    };

    // Memory stays busy with these weights while the small kernels before this one run.
    let_next_kernel_start();
    for (int stage = 0; stage < STAGES - 1; stage++) fetch_weights(stage, stage);
    wait_for_earlier_kernels();
    for (int stage = 0; stage < STAGES - 1; stage++) fetch_x(stage, stage), commit_copies();

    auto output_of = [&](int i) { return first + lane / 4 + i / 2 * 8; };
    auto row_of = [&](int i) { return lane % 4 * 2 + i % 2; };
    auto has_sum = [&](int i) { return copier < 0 && row_of(i) < rows && output_of(i) < outputs; };
    float sums[4] = {}, addends[4];
#pragma unroll
    for (int i = 0; i < 4; i++) addends[i] = adds && has_sum(i) ? out[(i64)row_of(i) * outputs + output_of(i)] : 0;

    const int weight_row = lane % 16, x_row = min(lane % 8, rows - 1);
    // The products lag half a chunk behind the loads, so that the chain of `mma` never waits for shared memory.
    constexpr int SLOTS = UNITS / 8;
    unsigned a[SLOTS][2][4] = {}, b[SLOTS][4] = {};
    auto add_products = [&](int slot) {
        mma(sums, a[slot][0], b[slot][0], b[slot][1]);
        mma(sums, a[slot][1], b[slot][2], b[slot][3]);
    };
#pragma unroll 1
    for (int chunk = 0, stage = 0, free_stage = STAGES - 1; chunk < chunks; chunk++) {
        wait_for_copies<STAGES - 2>();
        __syncthreads();
        if (copier >= 0) {
            fetch_weights(chunk + STAGES - 1, free_stage);
            fetch_x(chunk + STAGES - 1, free_stage);
            commit_copies();
        } else {
            const unsigned weights_at = shared_address(ring[stage][weight_row]), x_at = shared_address(ring[stage][OUTPUTS + x_row]);
            auto offset = [](int unit, int part, int row) { return 16 * (unit / 8 * 8 + ((unit % 8 + part) ^ row % 8)); };
#pragma unroll
            for (int unit = 0; unit < UNITS; unit += 4) {
                const int slot = unit / 4 % SLOTS;
                add_products(slot);
                load_matrices(b[slot], x_at + offset(unit, lane / 8, x_row));
                load_matrices(a[slot][0], weights_at + offset(unit, lane / 16, weight_row));
                load_matrices(a[slot][1], weights_at + offset(unit + 2, lane / 16, weight_row));
            }
        }
        free_stage = stage;
        stage = stage + 1 < STAGES ? stage + 1 : 0;
    }

    if (copier >= 0) return;
#pragma unroll
    for (int slot = 0; slot < SLOTS; slot++) add_products(slot);
#pragma unroll
    for (int i = 0; i < 4; i++)
        if (has_sum(i)) out[(i64)row_of(i) * outputs + output_of(i)] = sums[i] + addends[i] + (bias ? bias[output_of(i)] : 0);
#endif
}

// Fewer rows leave room for one more stage.
KERNEL thin_product_2(float* out, const bf16* x, const bf16* weight, const float* bias, int rows, int inputs, int outputs, int adds) {
    multiply<2, 5>(out, x, weight, bias, rows, inputs, outputs, adds);
}

KERNEL thin_product_8(float* out, const bf16* x, const bf16* weight, const float* bias, int rows, int inputs, int outputs, int adds) {
    multiply<8, 4>(out, x, weight, bias, rows, inputs, outputs, adds);
}
