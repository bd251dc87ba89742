// The largest block has all registers of a multiprocessor.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(512, 1)

typedef Pack<real, PACK> Reals;

// What some classes give for one row of logits. In memory, a row has these four numbers of every rank of the tensor group.
struct Row {
    // The largest logit. NaN is never the largest.
    float largest;
    // 1 if the first of the largest logits is that of the target, else 0.
    float is_right;
    // The sum of exp(logit - largest).
    float total;
    // The target's logit, or 0 if another rank has its class.
    float target;
};

// A sum of exp(logit - from), as one of exp(logit - to).
INLINE float shifted(float total, float from, float to) {
    return from == -infinity() ? total : total * expf(from - to);
}

// A row over the classes of all ranks.
INLINE Row merged(const float* all, i64 row, int ranks) {
    const Row* of_ranks = (const Row*)all + row * ranks;
    Row whole = {of_ranks[0].largest, of_ranks[0].is_right, 0.0f, 0.0f};
#pragma unroll 1
    for (int rank = 1; rank < ranks; rank++) {
        if (of_ranks[rank].largest > whole.largest) {
            whole.largest = of_ranks[rank].largest;
            whole.is_right = of_ranks[rank].is_right;
        }
    }
#pragma unroll 1
    for (int rank = 0; rank < ranks; rank++) {
        whole.total += shifted(of_ranks[rank].total, of_ranks[rank].largest, whole.largest);
        whole.target += of_ranks[rank].target;
    }
    return whole;
}

// A row has `classes` logits, and is padded to whole packs.
INLINE i64 row_start(int row, int classes) { return (i64)row * ((classes + PACK - 1) / PACK * PACK); }

// A warp has a contiguous part of a row, and each of its threads takes one pack in a turn. Packs with padding are left out.
struct Share {
    int first_class, turns;
    // The classes of a warp that has its full part.
    int warp_classes;

    __device__ __forceinline__ Share(int classes) {
        warp_classes = max((classes / PACK + blockDim.x - 1) / blockDim.x, 1) * 32 * PACK;
        const int start = threadIdx.x / 32 * warp_classes, end = min(start + warp_classes, classes / PACK * PACK);
        first_class = start + threadIdx.x % 32 * PACK;
        turns = (end - first_class + offset(1) - 1) / offset(1);
    }

    // From `first_class` to a turn's pack.
    static __device__ __forceinline__ int offset(int turn) { return turn * 32 * PACK; }

    // Calls `use(turn, pack)` for the turns from `first` on, in order. Unlike `in_batches`, it also issues the last few loads together.
    template <class Use> __device__ __forceinline__ void each_pack(const real* x, int first, Use use) const {
        constexpr int BATCH = sizeof(Reals) > 16 ? 2 : 3;
#pragma unroll 1
        for (; first < turns; first += BATCH) {
            Reals packs[BATCH];
#pragma unroll
            for (int i = 0; i < BATCH; i++) packs[i] = LOAD_PACK(x + first_class + offset(min(first + i, turns - 1)));
#pragma unroll
            for (int i = 0; i < BATCH; i++)
                if (first + i < turns) use(first + i, packs[i]);
        }
    }
};

// What a thread has seen of a row. `target` is a place among the classes of this rank, or -1.
struct Scan {
    int target;
    // `rival` is the largest logit before the target. `fmaxf` ignores NaN, which stands for none.
    float best = -infinity(), total = 0.0f, rival = __uint_as_float(0x7fffffff);

    template <int N> __device__ __forceinline__ void add(const Pack<real, N>& logits, bool is_before_target) {
        float largest = logits[0];
#pragma unroll
        for (int i = 1; i < N; i++) largest = fmaxf(largest, logits[i]);
        if (is_before_target) rival = fmaxf(rival, largest);

        largest = fmaxf(largest, best);
        const float shift = largest == -infinity() ? 0.0f : largest;
        total *= fast_exp(best - shift);
#pragma unroll
        for (int i = 0; i < N; i++) total += fast_exp(logits[i] - shift);
        best = largest;
    }

    __device__ __forceinline__ void add(const Share& own, int turn, const Reals& logits) {
        add(logits, Share::offset(turn) + PACK <= target - own.first_class);
    }
};

// The whole block reads a row, once. `scan` has this thread's turns before `first_turn`.
INLINE Row read_row(const real* x, const Share& own, Scan scan, int first_turn, int classes) {
    const int target = scan.target;
    const float target_logit = target < 0 ? 0.0f : (float)x[target];
    // A pack counts as a rival only as a whole, so the target's own pack is read again by single logits.
    const int neighbour = target / PACK * PACK + threadIdx.x;
    if (neighbour < target) scan.rival = fmaxf(scan.rival, x[neighbour]);

    own.each_pack(x, first_turn, [&](int turn, const Reals& pack) { scan.add(own, turn, pack); });
    const int last = classes / PACK * PACK + threadIdx.x;
    if (last < classes) scan.add(load_pack<1>(x + last), last < target);

    const float largest = over_block(scan.best, Largest()), rival = over_block(scan.rival, Largest());
    const bool is_right = target >= 0 && target_logit == largest && rival != largest;
    return Row{largest, is_right ? 1.0f : 0.0f, over_block(shifted(scan.total, scan.best, largest), Sum()), target_logit};
}

// Writes the gradient of `factor` times a row's loss over its logits.
struct Gradients {
    real* x;
    Share own;
    Row whole;
    float factor, log2_total = log2f(whole.total);

    __device__ __forceinline__ float scaled_probability(float logit) const {
        return fast_exp2(fmaf(logit - whole.largest, 1.44269504088896341f, -log2_total)) * factor;
    }

    __device__ __forceinline__ void write(int turn, const Reals& logits) const {
        float values[PACK];
        EACH_IN_PACK(i) values[i] = scaled_probability(logits[i]);
        store_pack(x + own.first_class + Share::offset(turn), values);
    }

    // Reads and replaces the row from `first_turn` on. The padding becomes 0.
    __device__ __forceinline__ void replace(int first_turn, int classes) const {
        own.each_pack(x, first_turn, [&](int turn, const Reals& pack) { write(turn, pack); });
        const int last = classes / PACK * PACK + threadIdx.x;
        if (last < row_start(1, classes)) x[last] = last < classes ? scaled_probability(x[last]) : 0.0f;
    }

    // The thread that has written the target's probability corrects it.
    __device__ __forceinline__ void correct_target(int target, int classes) const {
        const int owner = target / PACK < classes / PACK ? target / own.warp_classes * 32 + target / PACK % 32 : target % PACK;
        if (target >= 0 && threadIdx.x == owner) x[target] = scaled_probability(whole.target) - factor;
    }
};

// A block reads one row. It writes zeros for the other ranks, so that a sum over the ranks gathers all.
KERNEL logit_rows(float* all, const real* logits, const int* targets, int classes, int rank, int ranks) {
    const Row own = read_row(logits + row_start(blockIdx.x, classes), Share(classes), Scan{targets[blockIdx.x]}, 0, classes);
    if (threadIdx.x > 0) return;
    Row* of_ranks = (Row*)all + (i64)blockIdx.x * ranks;
    for (int other = 0; other < ranks; other++) of_ranks[other] = other == rank ? own : Row{0.0f, 0.0f, 0.0f, 0.0f};
}

// `logit_rows` and `logit_gradients` in one, for a rank that has all classes. A block has every gridDim.x-th row.
//
// A thread keeps its first packs in registers, so that the rest of all blocks' rows fits the L2 cache and each logit comes from
// memory once. While it writes their gradients, it prefetches those of the next row, so that reads and arithmetic overlap.
KERNEL logit_rows_and_gradients(float* all, real* logits, const int* targets, int classes, int rows) {
    // Before sm_80, a bf16 takes a whole register.
    constexpr int HELD = sizeof(Reals) == 16 && __CUDA_ARCH__ >= 800 ? 20 : 6;
    const Share own(classes);
    // All or none, which saves a branch for each pack.
    const int held_turns = own.turns >= HELD ? HELD : 0;
#define EACH_HELD(turn) if (held_turns > 0) _Pragma("unroll") for (int turn = 0; turn < HELD; turn++)

    for (int row = blockIdx.x; row < rows; row += gridDim.x) {
        real* x = logits + row_start(row, classes);
        const real* first = x + own.first_class;
        Reals held[HELD];
        EACH_HELD(turn) held[turn] = LOAD_PACK(first + Share::offset(turn));
#pragma unroll 1
        for (int turn = held_turns; turn < own.turns; turn++) prefetch(first + Share::offset(turn));
        Scan scan{targets[row]};
        EACH_HELD(turn) scan.add(own, turn, held[turn]);
        const Gradients gradients{x, own, read_row(x, own, scan, held_turns, classes), 1.0f};
        if (threadIdx.x == 0) ((Row*)all)[row] = gradients.whole;

        gradients.replace(held_turns, classes);
        // After its last row, a block prefetches that row again.
        const real* next = first + (row + gridDim.x < rows ? row_start(gridDim.x, classes) : 0);
        EACH_HELD(turn) {
            prefetch(next + Share::offset(turn));
            gradients.write(turn, held[turn]);
        }
        gradients.correct_target(scan.target, classes);
    }
}

// A block replaces one row by its gradient. `of_loss` is the gradient of the sum of the losses, or null for 1.
KERNEL logit_gradients(real* logits, const float* all, const int* targets, const float* of_loss, int classes, int ranks) {
    const Gradients gradients{logits + row_start(blockIdx.x, classes), Share(classes), merged(all, blockIdx.x, ranks),
                              of_loss ? *of_loss : 1.0f};
    gradients.replace(0, classes);
    gradients.correct_target(targets[blockIdx.x], classes);
}

#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(1024, 1)

// One block writes the sum of the losses, and the number of right answers.
KERNEL loss_of_rows(float* out, const float* all, i64 rows, int ranks) {
    double loss = 0.0, right = 0.0;
    for (i64 row = threadIdx.x; row < rows; row += blockDim.x) {
        const Row whole = merged(all, row, ranks);
        loss += (double)logf(whole.total) - (double)(whole.target - whole.largest);
        right += whole.is_right;
    }
    loss = over_block(loss, Sum());
    right = over_block(right, Sum());
    if (threadIdx.x > 0) return;
    out[0] = (float)loss;
    out[1] = (float)right;
}
