// Attention on tensor cores, over the pages of layer.cu in bf16, for heads of SIZE features.
//
// A query's keys form spans of SPAN. Each span is summed by itself, and the spans are then folded in order: by the same block,
// or by `paged_merge` if each has had its own. So the bits depend only on the query's position.

#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(256, 1)

constexpr int PAGE = 16, SPAN = 256;
constexpr unsigned WHOLE = ~0u;
// The largest score is finite, so that keys that a query does not see change none of its bits.
constexpr float NO_SCORE = -3e38f;

// A softmax so far, in powers of 2.
struct Softmax {
    float largest, total;

    // Adds the next span. Returns the factors of the sums so far and of the span's sums.
    __device__ __forceinline__ float2 fold(Softmax next) {
        const float most = fmaxf(largest, next.largest), kept = fast_exp2(largest - most), added = fast_exp2(next.largest - most);
        total = fmaf(next.total, added, total * kept);
        largest = most;
        return make_float2(kept, added);
    }
};

INLINE float folded(float sum, float next, float2 factors) { return fmaf(next, factors.y, sum * factors.x); }

// Where a query's result begins.
INLINE i64 result_start(int query, int head, int heads, int group) { return (((i64)(query / group) * heads + head) * group + query % group) * SIZE; }

// A tile has four numbers: its first query, their count, its span, and its slot in `partial`. With the slot WHOLE, it has all
// spans and writes results. A warp has 16 queries.
template <int THREADS>
INLINE void attend(float* out, bf16* near, float* partial, const float* queries, const u64* pages, const unsigned* places,
                   const unsigned* tiles, int layer, int rows, int heads, int group) {
#if __CUDA_ARCH__ >= 800
    // A step has two pages, each with its keys and then its values, in units of 16 bytes.
    constexpr int STEP = 2 * PAGE, STAGES = 3, UNITS = 2 * PAGE * SIZE / 8;
    __shared__ __align__(128) uint4 ring[STAGES][2][UNITS];
    const int head = blockIdx.x % heads, warp = threadIdx.x / 32, lane = threadIdx.x % 32, t = lane % 4;
    let_next_kernel_start();
    tiles += blockIdx.x / heads * 4;
    const int first = tiles[0], count = tiles[1], begin = tiles[2] * SPAN;
    const unsigned slot = tiles[3];
    auto keys_of = [&](int query) { return (int)places[(first + min(query, count - 1)) / group * 2 + 1] + 1; };
    const int end = slot == WHOLE ? keys_of(count) : min(begin + SPAN, keys_of(count));
    pages += places[first / group * 2];
    const int own = 16 * warp + lane / 4, seen[2] = {keys_of(own), keys_of(own + 8)};
    const int seen_by_all = keys_of(16 * warp), seen_by_any = 16 * warp < count ? keys_of(16 * warp + 15) : 0;
    wait_for_earlier_kernels();

    // Slots after the end may be unwritten, so they become zeros.
    auto fetch = [&](int key, int stage) {
#pragma unroll
        for (int page = 0; page < 2; page++) {
            if (key >= end) break;
            const int tokens = end - key - PAGE * page;
            const uint4* from = (const uint4*)pages[key / PAGE + (tokens > 0 ? page : 0)] + (i64)(layer * heads + head) * UNITS + threadIdx.x;
            const unsigned to = shared_address(&ring[stage][page][threadIdx.x]);
            if (tokens >= PAGE) {
#pragma unroll
                for (int at = 0; at < UNITS; at += THREADS) copy_async(to + 16 * at, from + at, 16);
                continue;
            }
#pragma unroll 1
            for (int at = 0; at < UNITS; at += THREADS) {
                const int unit = at + threadIdx.x, value_bytes = max(0, min(16, 2 * (tokens - (unit - UNITS / 2) / SIZE * 8)));
                copy_async(to + 16 * at, from + at, unit >= UNITS / 2 ? value_bytes : unit % PAGE < tokens ? 16 : 0);
            }
        }
        commit_copies();
    };
    for (int stage = 0; stage < STAGES - 1; stage++) fetch(begin + stage * STEP, stage);

    unsigned query[SIZE / 16][4];
#pragma unroll
    for (int i = 0; i < SIZE / 4; i++) {
        const float* row = queries + ((i64)head * rows * group + first + min(own + i % 2 * 8, count - 1)) * SIZE;
        const float2 pair = *(const float2*)(row + i / 2 * 8 + 2 * t);
        query[i / 4][i % 4] = rounded_pair(pair.x * 1.44269504f, pair.y * 1.44269504f);
    }

    float results[SIZE / 8][4] = {};
    Softmax whole[2] = {{NO_SCORE, 0}, {NO_SCORE, 0}};
    for (int key = begin, stage = 0; key < end;) {
        float sums[SIZE / 8][4] = {};
        Softmax span[2] = {{NO_SCORE, 0}, {NO_SCORE, 0}};
#pragma unroll 1
        for (const int span_end = min(key + SPAN, end); key < span_end; key += STEP, stage = (stage + 1) % STAGES) {
            wait_for_copies<STAGES - 2>();
            __syncthreads();
            fetch(key + (STAGES - 1) * STEP, (stage + STAGES - 1) % STAGES);
            if (key >= seen_by_any) continue;

            const unsigned keys_at = shared_address(&ring[stage][0][lane / 8 % 2 * PAGE + lane / 16 * 8 + lane % 8]);
            const unsigned values_at = shared_address(&ring[stage][0][UNITS / 2 + lane / 8 % 2 * SIZE + lane / 16 * 8 + lane % 8]);
            float scores[4][4] = {};
#pragma unroll
            for (int i = 0; i < SIZE / 8; i++) {
                unsigned b[4];
                load_matrices(b, keys_at + 16 * (i % 2 * UNITS + i / 2 * 2 * PAGE));
                mma(scores[i % 2 * 2], query[i / 2], b[0], b[1]);
                mma(scores[i % 2 * 2 + 1], query[i / 2], b[2], b[3]);
            }
            if (key + STEP > seen_by_all) {
#pragma unroll
                for (int i = 0; i < 16; i++)
                    if (key + i / 4 * 8 + 2 * t + i % 2 >= seen[i % 4 / 2]) scores[i / 4][i % 4] = -infinity();
            }

            unsigned weights[2][4];
            float kept[2];
#pragma unroll
            for (int half = 0; half < 2; half++) {
                float most = span[half].largest;
#pragma unroll
                for (int i = 0; i < 8; i++) most = fmaxf(most, scores[i / 2][2 * half + i % 2]);
                most = fmaxf(most, __shfl_xor_sync(~0u, most, 1));
                most = fmaxf(most, __shfl_xor_sync(~0u, most, 2));
                kept[half] = fast_exp2(span[half].largest - most);
                span[half] = {most, span[half].total * kept[half]};
#pragma unroll
                for (int i = 0; i < 4; i++) {
                    const float a = fast_exp2(scores[i][2 * half] - most), b = fast_exp2(scores[i][2 * half + 1] - most);
                    span[half].total += a + b;
                    weights[i / 2][i % 2 * 2 + half] = rounded_pair(a, b);
                }
            }
            if (kept[0] != 1 || kept[1] != 1) {
#pragma unroll
                for (int i = 0; i < SIZE / 2; i++) sums[i / 4][i % 4] *= kept[i % 4 / 2];
            }
#pragma unroll
            for (int i = 0; i < SIZE / 8; i++) {
                const int page = i / (SIZE / 16), features = i % (SIZE / 16);
                unsigned b[4];
                load_matrices(b, values_at + 16 * (page * UNITS + 16 * features));
                mma(sums[2 * features], weights[page], b[0], b[1]);
                mma(sums[2 * features + 1], weights[page], b[2], b[3]);
            }
        }

#pragma unroll
        for (int half = 0; half < 2; half++) {
            span[half].total += __shfl_xor_sync(~0u, span[half].total, 1);
            span[half].total += __shfl_xor_sync(~0u, span[half].total, 2);
            const float2 factors = whole[half].fold(span[half]);
#pragma unroll
            for (int i = 0; i < SIZE / 4; i++) {
                float& result = results[i / 2][2 * half + i % 2];
                result = folded(result, sums[i / 2][2 * half + i % 2], factors);
            }
        }
    }

#pragma unroll
    for (int half = 0; half < 2; half++) {
        const int index = own + 8 * half;
        if (index >= count) break;
        const i64 at = slot == WHOLE ? result_start(first + index, head, heads, group) : ((i64)(slot + index) * heads + head) * (SIZE + 2);
        const float factor = slot == WHOLE ? 1 / whole[half].total : 1;
        float* floats = slot == WHOLE ? out : partial;
        if (slot != WHOLE && t == 0) *(float2*)(partial + at + SIZE) = make_float2(whole[half].largest, whole[half].total);
#pragma unroll
        for (int i = 0; i < SIZE / 8; i++) {
            const float2 pair = make_float2(results[i][2 * half] * factor, results[i][2 * half + 1] * factor);
            if (floats) *(float2*)(floats + at + 8 * i + 2 * t) = pair;
            if (slot == WHOLE) *(unsigned*)(near + at + 8 * i + 2 * t) = rounded_pair(pair.x, pair.y);
        }
    }
#endif
}

// For tiles of up to 16 queries, which wait for memory: a second warp helps to copy. `out` may be null.
KERNEL paged_attend_few(float* out, bf16* near, float* partial, const float* queries, const u64* __restrict__ pages,
                        const unsigned* __restrict__ places, const unsigned* __restrict__ tiles, int layer, int rows, int heads, int group) {
    attend<64>(out, near, partial, queries, pages, places, tiles, layer, rows, heads, group);
}

// For tiles of up to 128 queries.
KERNEL paged_attend_many(float* out, bf16* near, float* partial, const float* queries, const u64* __restrict__ pages,
                         const unsigned* __restrict__ places, const unsigned* __restrict__ tiles, int layer, int rows, int heads, int group) {
    attend<256>(out, near, partial, queries, pages, places, tiles, layer, rows, heads, group);
}

// A block of SIZE threads for each query (along x) and head of keys (along y). `merges` has four numbers for a query: its
// index, its first slot, the distance between its slots, and their number.
KERNEL paged_merge(float* __restrict__ out, bf16* __restrict__ near, const float* partial, const unsigned* __restrict__ merges, int group) {
    let_next_kernel_start();
    wait_for_earlier_kernels();
    merges += 4 * blockIdx.x;
    Softmax whole = {NO_SCORE, 0};
    float result = 0;
    auto load = [&](int span) {
        const float* own = partial + ((i64)(merges[1] + span * merges[2]) * gridDim.y + blockIdx.y) * (SIZE + 2);
        return make_float4(own[SIZE], own[SIZE + 1], own[threadIdx.x], 0);
    };
    in_batches<8>(0, merges[3], load, [&](int, float4 span) { result = folded(result, span.z, whole.fold({span.x, span.y})); });

    const i64 at = result_start(merges[0], blockIdx.y, gridDim.y, group) + threadIdx.x;
    result *= 1 / whole.total;
    if (out) out[at] = result;
    near[at] = result;
}
