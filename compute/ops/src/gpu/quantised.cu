// Widens quantised weights. `../quantised.rs` describes their layout. A block has 18 bytes with 4-bit integers, and 34 with 8.

INLINE float from_f16(unsigned short bits) {
    float x;
    asm("cvt.f32.f16 %0, %1;" : "=f"(x) : "h"(bits));
    return x;
}

INLINE unsigned byte_at(u64 bytes, int i) { return (unsigned)(bytes >> 8 * i) & 255; }

// Returns which byte of a block holds the weight at `index`.
INLINE int byte_index(int index, int block_bytes) { return 2 + (index & (block_bytes - 3)); }

// Stores a weight for each of `bytes`. With 4 bits, the second half of a block is in the high halves of its bytes.
template <int N> INLINE void store_weights(real* out, u64 bytes, const float (&scales)[N], int index, int block_bytes) {
    const bool is_int8 = block_bytes == 34;
    bytes = is_int8 ? bytes ^ 0x8080808080808080 : bytes >> index / 16 * 4 & 0x0f0f0f0f0f0f0f0f;
    // The last bits of 2^23 count in ones. This is faster than the instruction that converts an integer.
    const float zero = 0x1p23f + (is_int8 ? 128 : 8);
    float weights[N];
#pragma unroll
    for (int i = 0; i < N; i++) weights[i] = scales[i] * (__uint_as_float(0x4b000000 | byte_at(bytes, i)) - zero);
    store_pack(out, weights);
}

// A thread widens 8 rows of a pack of columns: 4 rows from each half of its blocks.
KERNEL widen_matrix(real* __restrict__ out, const u8* __restrict__ blocks, unsigned threads, unsigned columns, int block_bytes) {
    const unsigned thread = blockIdx.x * blockDim.x + threadIdx.x;
    if (thread >= threads) return;
    const unsigned packs = columns / PACK, column = thread % packs * PACK, quarter = thread / packs % 4;
    const i64 block_row = thread / packs / 4;
    blocks += block_row * block_bytes * columns + column;
    out += block_row * 32 * columns + column;

    auto load = [&](int byte) -> u64 {
        const u8* from = blocks + (i64)byte * columns;
        return PACK == 1 ? *from : *(const u64*)from;
    };
    auto index_of = [&](int row) -> int { return row / 4 * 16 + 4 * quarter + row % 4; };
    const u64 low = load(0), high = load(1);
    u64 integers[8];
#pragma unroll
    for (int row = 0; row < 8; row++) integers[row] = load(byte_index(index_of(row), block_bytes));

    float scales[PACK];
    EACH_IN_PACK(i) scales[i] = from_f16(byte_at(low, i) | byte_at(high, i) << 8);
#pragma unroll
    for (int row = 0; row < 8; row++) {
        store_weights(out + (i64)index_of(row) * columns, integers[row], scales, index_of(row), block_bytes);
    }
}

// A block of threads widens one of a table's `rows`, or writes zeros if that is negative. Null stands for all rows.
KERNEL widen_rows(real* __restrict__ out, const u8* __restrict__ blocks, const i64* __restrict__ rows, int width, int block_bytes) {
    const i64 row = rows ? rows[blockIdx.x] : (i64)blockIdx.x;
    out += (i64)blockIdx.x * width;
#pragma unroll 2
    for (int column = 8 * threadIdx.x; column < width; column += 8 * blockDim.x) {
        float scales[8] = {};
        u64 bytes = 0;
        if (row >= 0) {
            // A block is aligned to only two bytes.
            const auto* block = (const unsigned short*)(blocks + (row * width + column) / 32 * block_bytes);
            const unsigned short* pairs = block + byte_index(column % 32, block_bytes) / 2;
#pragma unroll
            for (int i = 0; i < 4; i++) bytes |= (u64)pairs[i] << 16 * i;
#pragma unroll
            for (int i = 0; i < 8; i++) scales[i] = from_f16(*block);
        }
        store_weights(out + column, bytes, scales, column % 32, block_bytes);
    }
}
