// These kernels take a table of gradients, with five numbers for each: its first block, its address, its place in the
// state, its length, and the bits of what weight decay keeps of a weight.

// The elements of a gradient that one block has.
struct Run {
    const float* gradient;
    // Its place in the state.
    i64 start;
    int length;
    float keep;
};

// Every block has `each` elements, but the last one of a gradient.
INLINE Run own_run(const u64* table, int gradients, int each) {
    int low = 0, high = gradients;
    while (high - low > 1) {
        const int middle = (low + high) / 2;
        if (table[5 * middle] <= blockIdx.x) low = middle;
        else high = middle;
    }
    const u64* entry = table + 5 * low;
    const i64 first = (i64)(blockIdx.x - entry[0]) * each, left = (i64)entry[3] - first;
    return Run{(const float*)entry[1] + first, (i64)entry[2] + first, left < each ? (int)left : each, __uint_as_float((unsigned)entry[4])};
}

// A thread has every blockDim.x-th element of a run.
INLINE int own_count(const Run& run) { return (run.length - threadIdx.x + blockDim.x - 1) / blockDim.x; }

// Squares are added as doubles, because they can be too large or too small for a float.
KERNEL block_norms(float* norms, const u64* table, int gradients, int each) {
    const Run run = own_run(table, gradients, each);
    double sum = 0.0;
    auto load = [&](int turn) { return run.gradient[turn * blockDim.x + threadIdx.x]; };
    in_batches<32>(0, own_count(run), load, [&](int, double g) { sum += g * g; });
    sum = over_block(sum, Sum());
    if (threadIdx.x == 0) norms[blockIdx.x] = (float)sqrt(sum);
}

// `copy` is for the products, and may be null. It has the weights from `copy_start` on.
INLINE void set_weight(float* weights, bf16* copy, i64 copy_start, i64 at, float weight) {
    weights[at] = weight;
    if (copy && at >= copy_start) copy[at - copy_start] = weight;
}

// Each operation is rounded as on the processor, so the bits are the same.
KERNEL adamw(float* weights, bf16* copy, i64 copy_start, float* firsts, float* seconds, const u64* table, int gradients, int each, float scale, float rate, float beta1, float beta2, float inverse_root, float epsilon) {
    const Run run = own_run(table, gradients, each);
    struct Inputs {
        float gradient, weight, first, second;
    };
    auto load = [&](int turn) {
        const int i = turn * blockDim.x + threadIdx.x;
        return Inputs{run.gradient[i], weights[run.start + i], firsts[run.start + i], seconds[run.start + i]};
    };
    in_batches<4>(0, own_count(run), load, [&](int turn, const Inputs& in) {
        const i64 at = run.start + (turn * blockDim.x + threadIdx.x);
        const float g = in.gradient * scale, w = in.weight;
        const float m = in.first * beta1 + g * (1.0f - beta1);
        const float v = in.second * beta2 + g * g * (1.0f - beta2);
        set_weight(weights, copy, copy_start, at, w * run.keep - m / (sqrtf(v) * inverse_root + epsilon) * rate);
        firsts[at] = m;
        seconds[at] = v;
    });
}

// Without momentum, `firsts` is null.
KERNEL sgd(float* weights, bf16* copy, i64 copy_start, float* firsts, const u64* table, int gradients, int each, float scale, float rate, float momentum) {
    const Run run = own_run(table, gradients, each);
    for (int i = threadIdx.x; i < run.length; i += blockDim.x) {
        const i64 at = run.start + i;
        const float w = weights[at];
        float m = run.gradient[i] * scale;
        if (firsts) firsts[at] = m = firsts[at] * momentum + m;
        set_weight(weights, copy, copy_start, at, w * run.keep - m * rate);
    }
}
