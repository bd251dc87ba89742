// A large block reads a long row so quickly that it is still in the caches for the second pass.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(1024, 1)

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

// A row has `classes` logits, and is padded to whole packs. A thread has every blockDim.x-th pack.
INLINE int own_pack_count(int classes) { return ((classes + PACK - 1) / PACK - threadIdx.x + blockDim.x - 1) / blockDim.x; }

INLINE int own_class(int turn) { return (turn * blockDim.x + threadIdx.x) * PACK; }

INLINE i64 own_row_start(int classes) { return (i64)blockIdx.x * ((classes + PACK - 1) / PACK * PACK); }

// The padding counts as minus infinity.
INLINE void unpack_logits(float (&logits)[PACK], const Pack<real, PACK>& pack, int first, int classes) {
    EACH_IN_PACK(i) logits[i] = pack[i];
    if (first + PACK > classes) EACH_IN_PACK(i) logits[i] = first + i < classes ? logits[i] : -infinity();
}

// The whole block reads a row, once. `target` is a place among the classes of this rank, or -1.
INLINE Row read_row(const real* x, int target, int classes) {
    const float target_logit = target < 0 ? 0.0f : (float)x[target];
    // `rival` is the largest logit before the target. `fmaxf` ignores NaN, which stands for none.
    float best = -infinity(), total = 0.0f, rival = __uint_as_float(0x7fffffff);
    in_batches<4>(0, own_pack_count(classes), [&](int turn) { return LOAD_PACK(x + own_class(turn)); }, [&](int turn, const Pack<real, PACK>& pack) {
        const int first = own_class(turn);
        float logits[PACK];
        unpack_logits(logits, pack, first, classes);
        float largest = logits[0];
        EACH_IN_PACK(i) largest = fmaxf(largest, logits[i]);
        if (first + PACK <= target) rival = fmaxf(rival, largest);
        else if (first < target) EACH_IN_PACK(i) rival = first + i < target ? fmaxf(rival, logits[i]) : rival;

        largest = fmaxf(largest, best);
        const float shift = largest == -infinity() ? 0.0f : largest;
        total *= fast_exp(best - shift);
        EACH_IN_PACK(i) total += fast_exp(logits[i] - shift);
        best = largest;
    });

    const float largest = over_block(best, Largest());
    rival = over_block(rival, Largest());
    const bool is_right = target >= 0 && target_logit == largest && rival != largest;
    return Row{largest, is_right ? 1.0f : 0.0f, over_block(shifted(total, best, largest), Sum()), target_logit};
}

// Replaces a row by the gradient of `factor` times its loss. It starts at the end, which was read last.
INLINE void write_gradients(real* x, Row whole, int target, int classes, float factor) {
    const float scale = factor / whole.total;
    const int last = own_pack_count(classes) - 1;
    in_batches<4>(0, last + 1, [&](int turn) { return LOAD_PACK(x + own_class(last - turn)); }, [&](int turn, const Pack<real, PACK>& pack) {
        const int first = own_class(last - turn);
        float values[PACK];
        unpack_logits(values, pack, first, classes);
        EACH_IN_PACK(i) values[i] = fast_exp(values[i] - whole.largest) * scale;
        if ((unsigned)(target - first) < PACK) EACH_IN_PACK(i) values[i] -= first + i == target ? factor : 0.0f;
        store_pack(x + first, values);
    });
}

// A block reads one row. It writes zeros for the other ranks, so that a sum over the ranks gathers all.
KERNEL logit_rows(float* all, const real* logits, const int* targets, int classes, int rank, int ranks) {
    const Row own = read_row(logits + own_row_start(classes), targets[blockIdx.x], classes);
    if (threadIdx.x > 0) return;
    Row* of_ranks = (Row*)all + (i64)blockIdx.x * ranks;
    for (int other = 0; other < ranks; other++) of_ranks[other] = other == rank ? own : Row{0.0f, 0.0f, 0.0f, 0.0f};
}

// `logit_rows` and `logit_gradients` in one, for a rank that has all classes.
KERNEL logit_rows_and_gradients(float* all, real* logits, const int* targets, int classes) {
    real* x = logits + own_row_start(classes);
    const int target = targets[blockIdx.x];
    const Row whole = read_row(x, target, classes);
    if (threadIdx.x == 0) ((Row*)all)[blockIdx.x] = whole;
    write_gradients(x, whole, target, classes, 1.0f);
}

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

// A block replaces one row by its gradient. `of_loss` is the gradient of the sum of the losses, or null for 1.
KERNEL logit_gradients(real* logits, const float* all, const int* targets, const float* of_loss, int classes, int ranks) {
    write_gradients(logits + own_row_start(classes), merged(all, blockIdx.x, ranks), targets[blockIdx.x], classes, of_loss ? *of_loss : 1.0f);
}
