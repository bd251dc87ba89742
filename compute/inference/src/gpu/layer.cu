// What a layer does between its products. Keys and values are kept as `real`.
//
// In a page, a head has its keys, then its values, with its features padded to a multiple of 8. Both are in vectors of 8:
// a key's are 8 features of a token, and a value's are 8 tokens of a feature. `places` has two numbers for each row:
// where the pages of its sequence begin among `pages`, and its position. Both are uploaded before a step's first kernel.

// Without the number of blocks, the compiler spills registers to fit more of them.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(512, 1)

constexpr int PAGE = 16;
// A block of attention has up to TILE queries, and reads SPAN keys at a time. Span s belongs to share s % SHARES, whatever
// the length of the text, so that the order of a query's sums depends only on its position.
constexpr int TILE = 8, SPAN = 128, SHARES = 16;

// The input of a product: in f32 for the plain kernel, and in bf16 for tensor cores. `out` is null if no product needs it.
INLINE void put(float* out, bf16* near, i64 at, float x) {
    if (out) out[at] = x;
    near[at] = x;
}

template <class T> struct Eight;

template <> struct alignas(16) Eight<float> {
    float all[8];
    __device__ __forceinline__ float operator[](int i) const { return all[i]; }
};

template <> struct alignas(16) Eight<bf16> {
    unsigned pairs[4];
    __device__ __forceinline__ float operator[](int i) const { return __uint_as_float(i % 2 ? pairs[i / 2] & 0xffff0000 : pairs[i / 2] << 16); }
};

INLINE int padded(int size) { return (size + 7) / 8 * 8; }

// `head` counts those of all layers.
INLINE Eight<real>* in_page(u64 page, int head, int size) { return (Eight<real>*)page + (i64)head * (2 * PAGE / 8) * padded(size); }

// A row after a norm, if it has a weight. The whole block makes it, or one warp.
template <bool IS_WARP> struct Normed {
    const float *x, *weight, *bias;
    float mean = 0, factor = 1;

    __device__ __forceinline__ Normed(const float* x, const float* weight, const float* bias, float epsilon, int width)
        : x(x), weight(weight), bias(bias) {
        if (!weight) return;
        const int threads = IS_WARP ? 32 : blockDim.x, own = threadIdx.x % threads;
        auto average = [&](bool squares) {
            float sum = 0;
            auto load = [&](int turn) { return x[own + turn * threads]; };
            in_batches<4>(0, (width - own + threads - 1) / threads, load, [&](int, float value) { sum += squares ? (value - mean) * (value - mean) : value; });
            return (IS_WARP ? over_warp(sum, Sum()) : over_block(sum, Sum())) / width;
        };
        if (bias) mean = average(false);
        factor = 1 / sqrtf(average(true) + epsilon);
    }

    __device__ __forceinline__ float operator[](int i) const { return weight ? (x[i] - mean) * factor * weight[i] + (bias ? bias[i] : 0) : x[i]; }
};

// A block for each row. It adds the position's row of `table`, or writes its cosines and sines to `angles`.
KERNEL serve_position(float* state, float* angles, const float* __restrict__ table, const unsigned* places, int width, int size) {
    const unsigned position = places[2 * blockIdx.x + 1];
    for (int i = threadIdx.x; i < (angles ? size / 2 : width); i += blockDim.x) {
        if (angles) {
            // As on the CPU, the angle is rounded to f32.
            const double half_turns = (double)(table[i] * (float)position) * 0.318309886183790672;
            angles[(i64)blockIdx.x * size + i] = (float)cospi(half_turns);
            angles[(i64)blockIdx.x * size + size / 2 + i] = (float)sinpi(half_turns);
        } else {
            state[(i64)blockIdx.x * width + i] += table[(i64)position * width + i];
        }
    }
}

// A block for each row, or for each of those that are `chosen`.
KERNEL serve_norm(float* __restrict__ out, bf16* __restrict__ near, const float* state, const unsigned* chosen,
                  const float* __restrict__ weight, const float* __restrict__ bias, float epsilon, int width) {
    let_next_kernel_start();
    wait_for_earlier_kernels();
    // The weight arrives while the squares are summed.
    for (int i = 8 * threadIdx.x; i < width; i += 8 * blockDim.x) prefetch(weight + i);
    const Normed<false> row(state + (i64)(chosen ? chosen[blockIdx.x] : blockIdx.x) * width, weight, bias, epsilon, width);
    auto load = [&](int turn) { return row[threadIdx.x + turn * blockDim.x]; };
    in_batches<4>(0, (width - threadIdx.x + blockDim.x - 1) / blockDim.x, load, [&](int turn, float y) {
        put(out, near, (i64)blockIdx.x * width + threadIdx.x + turn * blockDim.x, y);
    });
}

// A warp for each row and each head of `packed`. Keys and values go to their page. `queries` gets those of each head of
// keys together, row by row.
KERNEL serve_remember(float* __restrict__ queries, const float* packed, const u64* pages, const unsigned* places,
                      const float* angles, const float* query_weight, const float* query_bias, float query_epsilon,
                      const float* key_weight, const float* key_bias, float key_epsilon, int layer, int keys, int group, int size) {
    const int row = blockIdx.x, heads = keys * (group + 2), head = (blockIdx.y * blockDim.x + threadIdx.x) / 32, lane = threadIdx.x % 32;
    let_next_kernel_start();
    if (head >= heads) return;
    const int key = head - keys * group, half = size / 2;
    const bool is_query = key < 0, is_value = key >= keys;
    const unsigned position = places[2 * row + 1], slot = position % PAGE;
    real* cached = is_query ? nullptr : (real*)in_page(pages[places[2 * row] + position / PAGE], layer * keys + key % keys, size);
    if (is_query) queries += (((i64)(head / group) * gridDim.x + row) * group + head % group) * padded(size);
    const float query_scale = 1 / sqrtf((float)size);

    wait_for_earlier_kernels();
    const Normed<true> x(packed + ((i64)row * heads + head) * size, is_query ? query_weight : is_value ? nullptr : key_weight,
                         is_query ? query_bias : key_bias, is_query ? query_epsilon : key_epsilon, size);
    auto load = [&](int turn) {
        const int i = 32 * turn + lane;
        if (i >= size || !angles || is_value) return i < size ? x[i] : 0.0f;
        const float* angle = angles + (i64)row * size + (i < half ? i : i - half);
        return x[i] * angle[0] + (i < half ? -1.0f : 1.0f) * x[i < half ? i + half : i - half] * angle[half];
    };
    in_batches<4>(0, (padded(size) - lane + 31) / 32, load, [&](int turn, float y) {
        const int i = 32 * turn + lane;
        if (is_query) queries[i] = y * query_scale;
        // Attention hides a later token with a weight of 0, so its value must be finite. A NaN still spreads through its key.
        else if (is_value) cached[(PAGE + slot / 8 * 8) * padded(size) + 8 * i + slot % 8] = fminf(fmaxf(y, -3e38f), 3e38f);
        else cached[(i / 8 * PAGE + slot) * 8 + i % 8] = y;
    });
}

// Blocks of SPAN threads: along x the tiles, each with its first query and their number; along y the heads of keys; along z
// the shares, for every SPAN features. A query and share get their sums in `partial`, then the largest score and the divisor.
KERNEL serve_attend(float* __restrict__ partial, const float* __restrict__ queries, const u64* __restrict__ pages,
                    const unsigned* __restrict__ places, const unsigned* __restrict__ tiles, int layer, int rows, int group,
                    int size, int shares) {
    // So many vectors are loaded before the first is used.
    constexpr int AHEAD = 4, WARPS = SPAN / 32;
    __shared__ __align__(16) float weights[TILE][SPAN];
    __shared__ float factors[TILE];
    int first = tiles[2 * blockIdx.x], count = tiles[2 * blockIdx.x + 1], head = layer * gridDim.y + blockIdx.y;
    int share = blockIdx.z % shares, feature = blockIdx.z / shares * SPAN + threadIdx.x, vectors = padded(size) / 8;
    int warp = threadIdx.x / 32, lane = threadIdx.x % 32, seen[TILE];
#pragma unroll
    for (int j = 0; j < TILE; j++) seen[j] = places[(first + min(j, count - 1)) / group * 2 + 1] + 1;
    int end = seen[TILE - 1];
    if (share * SPAN >= end) return;
    i64 query = (i64)blockIdx.y * rows * group + first;
    auto own = (const Eight<float>*)queries + query * vectors;
    pages += places[first / group * 2];

    // The largest score is finite, so that a span that a query does not see changes none of its bits.
    float sums[TILE] = {}, largest[TILE / WARPS] = {-3e38f, -3e38f}, totals[TILE / WARPS] = {};
    for (int start = share * SPAN; start < end; start += SHARES * SPAN) {
        int key = start + threadIdx.x;
        float scores[TILE] = {};
        for (int at = 0; at < vectors && key < end; at += AHEAD) {
            Eight<real> keys[AHEAD];
#pragma unroll
            for (int n = 0; n < AHEAD; n++) keys[n] = in_page(pages[key / PAGE], head, size)[min(at + n, vectors - 1) * PAGE + key % PAGE];
#pragma unroll
            for (int j = 0; j < TILE; j++) {
#pragma unroll
                for (int n = 0; n < AHEAD; n++) {
                    if (j >= count || at + n >= vectors) break;
                    Eight<float> features = own[j * vectors + at + n];
#pragma unroll
                    for (int i = 0; i < 8; i++) scores[j] = fmaf(features[i], keys[n][i], scores[j]);
                }
            }
        }
#pragma unroll
        for (int j = 0; j < TILE; j++) weights[j][threadIdx.x] = key < seen[j] ? scores[j] : -infinity();
        __syncthreads();

#pragma unroll
        for (int n = 0; n < TILE / WARPS; n++) {
            int j = n * WARPS + warp;
            if (j >= count) break;
            float most = largest[n], total = 0;
            for (int at = lane; at < SPAN; at += 32) most = fmaxf(most, weights[j][at]);
            most = over_warp(most, Largest());
            for (int at = lane; at < SPAN; at += 32) total += weights[j][at] = expf(weights[j][at] - most);
            float factor = expf(largest[n] - most);
            totals[n] = totals[n] * factor + over_warp(total, Sum());
            largest[n] = most;
            if (lane == 0) factors[j] = factor;
        }
        __syncthreads();

#pragma unroll
        for (int j = 0; j < TILE; j++) sums[j] *= j < count ? factors[j] : 0;
        for (int at = 0; at < SPAN && start + at < end && feature < size; at += 8 * AHEAD) {
            Eight<real> values[AHEAD];
#pragma unroll
            for (int n = 0; n < AHEAD; n++) {
                int token = min(start + at + 8 * n, end - 1);
                values[n] = in_page(pages[token / PAGE], head, size)[(PAGE + token % PAGE / 8 * 8) * vectors + feature];
            }
#pragma unroll
            for (int j = 0; j < TILE; j++) {
                if (j >= count) break;
                // A weight of 0 could not hide a slot that is still unwritten, and may hold NaN.
                int visible = seen[j] - start - at;
#pragma unroll
                for (int n = 0; n < AHEAD; n++) {
                    Eight<float> by = *(const Eight<float>*)&weights[j][at + 8 * n];
#pragma unroll
                    for (int i = 0; i < 8; i++)
                        if (8 * n + i < visible) sums[j] = fmaf(by[i], values[n][i], sums[j]);
                }
            }
        }
        __syncthreads();
    }

#pragma unroll
    for (int j = 0; j < TILE; j++) {
        if (j >= count) break;
        float* to = partial + ((query + j) * shares + share) * (size + 2);
        if (feature < size) to[feature] = sums[j];
        if (feature == j % WARPS * 32) to[size] = largest[j / WARPS], to[size + 1] = totals[j / WARPS];
    }
}

// A block for each row and head of queries, which adds up its shares.
KERNEL serve_merge(float* __restrict__ out, bf16* __restrict__ near, const float* __restrict__ partial, const unsigned* places,
                   int group, int size, int shares) {
    int row = blockIdx.x, head = blockIdx.y, count = min(SHARES, (int)places[2 * row + 1] / SPAN + 1);
    partial += (((i64)(head / group) * gridDim.x + row) * group + head % group) * shares * (size + 2);
    float largest = -infinity();
    for (int share = 0; share < count; share++) largest = fmaxf(largest, partial[share * (size + 2) + size]);
    for (int i = threadIdx.x; i < size; i += blockDim.x) {
        float sum = 0, total = 0;
        for (int share = 0; share < count; share++) {
            const float* own = partial + share * (size + 2);
            float factor = expf(own[size] - largest);
            sum += factor * own[i];
            total += factor * own[size + 1];
        }
        put(out, near, ((i64)row * gridDim.y + head) * size + i, sum / total);
    }
}

// GELU, or SwiGLU if it `is_gated`. A row of blocks for each row, and four columns for each thread.
KERNEL serve_activate(float* __restrict__ out, bf16* __restrict__ near, const float* raised, int is_gated, int width) {
    let_next_kernel_start();
    wait_for_earlier_kernels();
    const int first = blockIdx.y * 4 * blockDim.x + threadIdx.x, threads = blockDim.x;
    raised += (i64)blockIdx.x * width * (1 + is_gated) + first;
    auto load = [&](int turn) { return make_float2(raised[turn * threads], is_gated ? raised[turn * threads + width] : 1.0f); };
    in_batches<4>(0, min(4, (width - first + threads - 1) / threads), load, [&](int turn, float2 in) {
        const float x = in.x, exponent = is_gated ? -x : -1.595769f * (x + 0.044715f * x * x * x);
        put(out, near, (i64)blockIdx.x * width + first + turn * threads, x * in.y * fast_reciprocal(1 + fast_exp(exponent)));
    });
}

// Fills rows of `width` with the same made-up numbers, whose sums round.
KERNEL serve_probe(bf16* out, int width, i64 count) {
    EACH(i, count) {
        const unsigned column = (unsigned)(i % width), bits = column * column * 2654435761u + column * 40503u;
        out[i] = ((int)(bits >> 16) - 32768) * exp2f(-15.0f - (float)(bits >> 8 & 7));
    }
}

// Sets `differs` unless each row of `actual` has the bits of `expected`.
KERNEL serve_compare(unsigned* differs, const unsigned* __restrict__ actual, const unsigned* __restrict__ expected, int width, i64 count) {
    EACH(i, count) if (actual[i] != expected[i % width]) *differs = 1;
}
