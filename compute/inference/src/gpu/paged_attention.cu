// Attention on tensor cores, over the pages of layer.cu in bf16, for heads of SIZE features. With WARPGROUPS, tiles of many
// queries use the `wgmma` of sm_90, which reads keys and values once for four warps and gives the bits of `mma`.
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

// A step has two pages, each with its keys and then its values, in UNITS units of 16 bytes.
constexpr int STEP = 2 * PAGE, UNITS = 2 * PAGE * SIZE / 8;

// Where a page's unit is in shared memory. The pages take turns after each matrix of 8 x 8, so that the matrices of a step's
// keys are evenly spaced.
INLINE int place_of(int page, int unit) { return unit / 8 * 16 + page * 8 + unit % 8; }

#if __CUDA_ARCH__ >= 800

// A step's two products, by one warp. `step` is its address in shared memory. The scores have 8 keys in each row.
struct WarpProducts {
    // Whether a warp without queries may leave out the products.
    static constexpr bool MAY_SKIP = true;

    INLINE void publish_copies() {}

    INLINE void start_scores(float (&)[4][4], const unsigned (&)[SIZE / 16][4], unsigned) {}

    INLINE void finish_scores(float (&scores)[4][4], const unsigned (&query)[SIZE / 16][4], unsigned step) {
        const int lane = threadIdx.x % 32;
        step += 16 * place_of(0, lane / 8 % 2 * PAGE + lane / 16 * 8 + lane % 8);
#pragma unroll
        for (int i = 0; i < SIZE / 8; i++) {
            unsigned b[4];
            load_matrices(b, step + 16 * place_of(i % 2, i / 2 * 2 * PAGE));
            mma(scores[i % 2 * 2], query[i / 2], b[0], b[1]);
            mma(scores[i % 2 * 2 + 1], query[i / 2], b[2], b[3]);
        }
    }

    INLINE void add_values(float (&sums)[SIZE / 8][4], const unsigned (&weights)[2][4], unsigned step) {
        const int lane = threadIdx.x % 32;
        step += 16 * place_of(0, UNITS / 2 + lane / 8 % 2 * SIZE + lane / 16 * 8 + lane % 8);
#pragma unroll
        for (int i = 0; i < SIZE / 8; i++) {
            const int page = i / (SIZE / 16), features = i % (SIZE / 16);
            unsigned b[4];
            load_matrices(b, step + 16 * place_of(page, 16 * features));
            mma(sums[2 * features], weights[page], b[0], b[1]);
            mma(sums[2 * features + 1], weights[page], b[2], b[3]);
        }
    }
};

#else

struct WarpProducts;

#endif

#if WARPGROUPS && __CUDA_ARCH__ == 900

// The same by four warps. Each has the registers that it has with `mma`, for several `b` side by side.
struct WarpgroupProducts {
    // Describes `b` without swizzling: its address, and the units from one matrix of 8 x 8 to the next along the terms and
    // along the columns.
    INLINE u64 describe(unsigned address, unsigned term_units, unsigned column_units) {
        return (u64)column_units << 32 | (term_units << 16 | (address & 0x3ffff) >> 4);
    }

    // Keeps the compiler from moving a use of these registers across this point.
    template <int N> INLINE void pin(float (&sums)[N][4]) {
#pragma unroll
        for (int i = 0; i < N; i++) asm volatile("" : "+f"(sums[i][0]), "+f"(sums[i][1]), "+f"(sums[i][2]), "+f"(sums[i][3]) : : "memory");
    }

    template <int N> INLINE void begin(float (&sums)[N][4]) {
        pin(sums);
        asm volatile("wgmma.fence.sync.aligned;" : : : "memory");
    }

    INLINE void commit() { asm volatile("wgmma.commit_group.sync.aligned;" : : : "memory"); }

    template <int N> INLINE void finish(float (&sums)[N][4]) {
        asm volatile("wgmma.wait_group.sync.aligned 0;" : : : "memory");
        pin(sums);
    }

    INLINE void start_scores(float (&scores)[4][4], const unsigned (&query)[SIZE / 16][4], unsigned step) {
        const u64 keys = describe(step, place_of(0, PAGE), 8);
        begin(scores);
#pragma unroll
        for (int i = 0; i < SIZE / 16; i++)
            asm volatile("wgmma.mma_async.sync.aligned.m64n32k16.f32.bf16.bf16 "
                         "{%0, %1, %2, %3, %4, %5, %6, %7, %8, %9, %10, %11, %12, %13, %14, %15}, {%16, %17, %18, %19}, %20, 1, 1, 1, 0;"
                         : "+f"(scores[0][0]), "+f"(scores[0][1]), "+f"(scores[0][2]), "+f"(scores[0][3]),
                           "+f"(scores[2][0]), "+f"(scores[2][1]), "+f"(scores[2][2]), "+f"(scores[2][3]),
                           "+f"(scores[1][0]), "+f"(scores[1][1]), "+f"(scores[1][2]), "+f"(scores[1][3]),
                           "+f"(scores[3][0]), "+f"(scores[3][1]), "+f"(scores[3][2]), "+f"(scores[3][3])
                         : "r"(query[i][0]), "r"(query[i][1]), "r"(query[i][2]), "r"(query[i][3]), "l"(keys + place_of(0, 2 * PAGE * i)));
        commit();
    }

    INLINE void finish_scores(float (&scores)[4][4], const unsigned (&)[SIZE / 16][4], unsigned) { finish(scores); }

    INLINE void add_values(float (&sums)[SIZE / 8][4], unsigned (&weights)[2][4], unsigned step) {
        const u64 values = describe(step + 16 * place_of(0, UNITS / 2), place_of(0, SIZE), place_of(0, 8));
#pragma unroll
        for (int i = 0; i < 8; i++) asm volatile("" : "+r"(weights[i / 4][i % 4]) : : "memory");
        begin(sums);
#pragma unroll
        for (int i = 0; i < SIZE / 32; i++) {
            const int page = i / (SIZE / 64), at = i % (SIZE / 64) * 8;
            asm volatile("wgmma.mma_async.sync.aligned.m64n64k16.f32.bf16.bf16 "
                         "{%0, %1, %2, %3, %4, %5, %6, %7, %8, %9, %10, %11, %12, %13, %14, %15, "
                         "%16, %17, %18, %19, %20, %21, %22, %23, %24, %25, %26, %27, %28, %29, %30, %31}, {%32, %33, %34, %35}, %36, 1, 1, 1, 0;"
                         : "+f"(sums[at][0]), "+f"(sums[at][1]), "+f"(sums[at][2]), "+f"(sums[at][3]),
                           "+f"(sums[at + 1][0]), "+f"(sums[at + 1][1]), "+f"(sums[at + 1][2]), "+f"(sums[at + 1][3]),
                           "+f"(sums[at + 2][0]), "+f"(sums[at + 2][1]), "+f"(sums[at + 2][2]), "+f"(sums[at + 2][3]),
                           "+f"(sums[at + 3][0]), "+f"(sums[at + 3][1]), "+f"(sums[at + 3][2]), "+f"(sums[at + 3][3]),
                           "+f"(sums[at + 4][0]), "+f"(sums[at + 4][1]), "+f"(sums[at + 4][2]), "+f"(sums[at + 4][3]),
                           "+f"(sums[at + 5][0]), "+f"(sums[at + 5][1]), "+f"(sums[at + 5][2]), "+f"(sums[at + 5][3]),
                           "+f"(sums[at + 6][0]), "+f"(sums[at + 6][1]), "+f"(sums[at + 6][2]), "+f"(sums[at + 6][3]),
                           "+f"(sums[at + 7][0]), "+f"(sums[at + 7][1]), "+f"(sums[at + 7][2]), "+f"(sums[at + 7][3])
                         : "r"(weights[page][0]), "r"(weights[page][1]), "r"(weights[page][2]), "r"(weights[page][3]),
                           "l"(values + place_of(page, 8 * at)));
        }
        commit();
        finish(sums);
    }

    static constexpr bool MAY_SKIP = false;

    // Lets `wgmma` see this thread's finished copies, after the next barrier.
    INLINE void publish_copies() { asm volatile("fence.proxy.async.shared::cta;" : : : "memory"); }
};

#else

typedef WarpProducts WarpgroupProducts;

#endif

// A tile has four numbers: its first query, their count, its span, and its slot in `partial`. With the slot WHOLE, it has all
// spans and writes results. A warp has 16 queries.
template <int THREADS, class Products>
INLINE void attend(float* out, bf16* near, float* partial, const float* queries, const u64* pages, const unsigned* places,
                   const unsigned* tiles, int layer, int rows, int heads, int group) {
#if __CUDA_ARCH__ >= 800
    constexpr int STAGES = 3;
    __shared__ __align__(128) uint4 ring[STAGES][2 * UNITS];
    const int head = blockIdx.x % heads, warp = threadIdx.x / 32, lane = threadIdx.x % 32, t = lane % 4;
    let_next_kernel_start();
    tiles += blockIdx.x / heads * 4;
    const int first = tiles[0], count = tiles[1], begin = tiles[2] * SPAN;
    const unsigned slot = tiles[3];
    auto keys_of = [&](int query) { return (int)places[(first + min(query, count - 1)) / group * 2 + 1] + 1; };
    const int end = slot == WHOLE ? keys_of(count) : min(begin + SPAN, keys_of(count));
    pages += places[first / group * 2];
    const int own = 16 * warp + lane / 4, seen[2] = {keys_of(own), keys_of(own + 8)};
    wait_for_earlier_kernels();

    // Slots after the end may be unwritten, so they become zeros.
    auto fetch = [&](int key, int stage) {
#pragma unroll
        for (int page = 0; page < 2; page++) {
            if (key >= end) break;
            const int tokens = end - key - PAGE * page;
            const uint4* from = (const uint4*)pages[key / PAGE + (tokens > 0 ? page : 0)] + (i64)(layer * heads + head) * UNITS + threadIdx.x;
            const unsigned to = shared_address(&ring[stage][place_of(page, threadIdx.x)]);
            if (tokens >= PAGE) {
#pragma unroll
                for (int at = 0; at < UNITS; at += THREADS) copy_async(to + 32 * at, from + at, 16);
                continue;
            }
#pragma unroll 1
            for (int at = 0; at < UNITS; at += THREADS) {
                const int unit = at + threadIdx.x, value_bytes = max(0, min(16, 2 * (tokens - (unit - UNITS / 2) / SIZE * 8)));
                copy_async(to + 32 * at, from + at, unit >= UNITS / 2 ? value_bytes : unit % PAGE < tokens ? 16 : 0);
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
        for (bool is_in_span = true; is_in_span; key += STEP, stage = (stage + 1) % STAGES, is_in_span = key < end && key % SPAN) {
            wait_for_copies<STAGES - 2>();
            Products::publish_copies();
            __syncthreads();
            float scores[4][4] = {};
            Products::start_scores(scores, query, shared_address(ring[stage]));
            fetch(key + (STAGES - 1) * STEP, (stage + STAGES - 1) % STAGES);
            if (Products::MAY_SKIP && 16 * warp >= count) continue;

            Products::finish_scores(scores, query, shared_address(ring[stage]));
            if (key + STEP > seen[0]) {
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
            Products::add_values(sums, weights, shared_address(ring[stage]));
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

    // Reading the tile again leaves the loops above enough registers on sm_100.
    const unsigned first_query = ((const volatile unsigned*)tiles)[0], first_slot = ((const volatile unsigned*)tiles)[3];
    const bool is_whole = first_slot == WHOLE;
#pragma unroll
    for (int half = 0; half < 2; half++) {
        const int index = own + 8 * half;
        if (index >= count) break;
        const i64 at = is_whole ? result_start(first_query + index, head, heads, group) : ((i64)(first_slot + index) * heads + head) * (SIZE + 2);
        const float factor = is_whole ? 1 / whole[half].total : 1;
        float* floats = is_whole ? out : partial;
        if (!is_whole && t == 0) *(float2*)(partial + at + SIZE) = make_float2(whole[half].largest, whole[half].total);
#pragma unroll
        for (int i = 0; i < SIZE / 8; i++) {
            const float2 pair = make_float2(results[i][2 * half] * factor, results[i][2 * half + 1] * factor);
            if (floats) *(float2*)(floats + at + 8 * i + 2 * t) = pair;
            if (is_whole) *(unsigned*)(near + at + 8 * i + 2 * t) = rounded_pair(pair.x, pair.y);
        }
    }
#endif
}

// For tiles of up to 16 queries, which wait for memory: a second warp helps to copy. `out` may be null.
KERNEL paged_attend_few(float* out, bf16* near, float* partial, const float* queries, const u64* __restrict__ pages,
                        const unsigned* __restrict__ places, const unsigned* __restrict__ tiles, int layer, int rows, int heads, int group) {
    attend<64, WarpProducts>(out, near, partial, queries, pages, places, tiles, layer, rows, heads, group);
}

// For tiles of up to 128 queries.
KERNEL paged_attend_many(float* out, bf16* near, float* partial, const float* queries, const u64* __restrict__ pages,
                         const unsigned* __restrict__ places, const unsigned* __restrict__ tiles, int layer, int rows, int heads, int group) {
    attend<256, WarpgroupProducts>(out, near, partial, queries, pages, places, tiles, layer, rows, heads, group);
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
