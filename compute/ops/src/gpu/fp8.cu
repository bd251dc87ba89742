// Quantises bf16 matrices to 8-bit floats, with one scale for a whole matrix. A row has whole packs of 8.

#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(256, 3)

// Each block writes the largest magnitude among its packs. NaN is ignored here, and stays NaN when it is quantised.
KERNEL largest_magnitudes(float* __restrict__ largest, const bf16* __restrict__ values, i64 packs) {
    const i64 first = (i64)blockIdx.x * blockDim.x + threadIdx.x, stride = (i64)gridDim.x * blockDim.x;
    float own = 0.0f;
    auto load = [&](int turn) { return load_pack<8>(values + 8 * (first + turn * stride)); };
    in_batches<8>(0, (int)((packs - first + stride - 1) / stride), load, [&](int, const Pack<bf16, 8>& x) {
#pragma unroll
        for (int i = 0; i < 8; i++) own = fmaxf(own, fabsf(x[i]));
    });
    own = over_block(own, Largest());
    if (threadIdx.x == 0) largest[blockIdx.x] = own;
}

#if __CUDA_ARCH__ >= 890

// Eight numbers as bytes, rounded to the nearest.
template <bool IS_WIDE, class Get> INLINE uint2 to_bytes(Get get) {
    unsigned short pairs[4];
#pragma unroll
    for (int i = 0; i < 4; i++) {
        const float first = get(2 * i), second = get(2 * i + 1);
        if constexpr (IS_WIDE) asm("cvt.rn.satfinite.e5m2x2.f32 %0, %1, %2;" : "=h"(pairs[i]) : "f"(second), "f"(first));
        else asm("cvt.rn.satfinite.e4m3x2.f32 %0, %1, %2;" : "=h"(pairs[i]) : "f"(second), "f"(first));
    }
    return make_uint2(pairs[0] | (unsigned)pairs[1] << 16, pairs[2] | (unsigned)pairs[3] << 16);
}

#endif

// A block has 128 x 128 values, and a thread 8 x 8, which it transposes in its registers. The threads then swap these squares
// through shared memory, so that both layouts are written in whole lines of the cache. The rows of `transposed` are padded with
// zeros to `padded_rows`.
template <bool IS_WIDE>
INLINE void quantise(u8* straight, u8* transposed, float* scale, const bf16* values, const float* largest, int parts, int rows,
                     int padded_rows, int columns) {
#if __CUDA_ARCH__ >= 890
    __shared__ uint2 swapped[128][16];
    // The search for the largest value has just left the matrix's end in the L2 cache, so the first blocks take that.
    const int tile = gridDim.x - 1 - blockIdx.x, tiles_across = (columns + 127) / 128;
    const int top = tile / tiles_across * 128, left = tile % tiles_across * 128, down = threadIdx.x / 16, across = threadIdx.x % 16;
    const int row = top + 8 * down, column = left + 8 * across;
    Pack<bf16, 8> x[8];
#pragma unroll
    for (int r = 0; r < 8; r++) x[r] = row + r < rows && column < columns ? load_pack<8>(values + (i64)(row + r) * columns + column) : Pack<bf16, 8>{};

    // The floor keeps the factor finite for a matrix of zeros.
    float magnitude = 1e-30f;
    for (int part = threadIdx.x; part < parts; part += blockDim.x) magnitude = fmaxf(magnitude, largest[part]);
    const float factor = (IS_WIDE ? 57344.0f : 448.0f) / over_block(magnitude, Largest());
    if (blockIdx.x == 0 && threadIdx.x == 0) *scale = 1.0f / factor;

#pragma unroll
    for (int r = 0; r < 8; r++) {
        if (straight && row + r < rows && column < columns)
            *(uint2*)(straight + (i64)(row + r) * columns + column) = to_bytes<IS_WIDE>([&](int c) { return x[r][c] * factor; });
    }
    if (!transposed) return;

    // The XOR spreads both accesses over all banks.
#pragma unroll
    for (int c = 0; c < 8; c++) swapped[8 * across + c][down ^ across] = to_bytes<IS_WIDE>([&](int r) { return x[r][c] * factor; });
    __syncthreads();
    if (left + 8 * down >= columns || top + 8 * across >= padded_rows) return;
#pragma unroll
    for (int c = 0; c < 8; c++)
        *(uint2*)(transposed + (i64)(left + 8 * down + c) * padded_rows + top + 8 * across) = swapped[8 * down + c][down ^ across];
#endif
}

// `largest` has `parts` results of `largest_magnitudes`. `straight` or `transposed` may be null.
KERNEL quantise_e4m3(u8* __restrict__ straight, u8* __restrict__ transposed, float* __restrict__ scale, const bf16* __restrict__ values,
                     const float* __restrict__ largest, int parts, int rows, int padded_rows, int columns) {
    quantise<false>(straight, transposed, scale, values, largest, parts, rows, padded_rows, columns);
}

KERNEL quantise_e5m2(u8* __restrict__ straight, u8* __restrict__ transposed, float* __restrict__ scale, const bf16* __restrict__ values,
                     const float* __restrict__ largest, int parts, int rows, int padded_rows, int columns) {
    quantise<true>(straight, transposed, scale, values, largest, parts, rows, padded_rows, columns);
}
