// Kernels that fill a parameter at the start of a job.

// Returns the samples 2 * pair and 2 * pair + 1 of `random::sample_unit_interval`, from ChaCha8 with the key k.
INLINE double2 unit_samples(u64 pair, u64 k0, u64 k1, u64 k2, u64 k3) {
    unsigned x[16];
    chacha8_block(x, pair / 4, k0, k1, k2, k3);

    // Selecting by a mask keeps the block in registers, which an index would not.
    u64 first = 0, second = 0;
#define NUMBER(word) ((u64)x[word + 1] << 32 | x[word])
#pragma unroll
    for (int word = 0; word < 16; word += 4) {
        u64 mask = -(u64)(pair % 4 == word / 4);
        first |= NUMBER(word) & mask, second |= NUMBER(word + 2) & mask;
    }
    return make_double2(((first >> 11) + 1) / 9007199254740992.0, ((second >> 11) + 1) / 9007199254740992.0);
}

// Each run is two numbers: its first index in `out`, and its first index in the whole parameter. A thread computes a whole
// ChaCha block for one value, so that a value depends on nothing but its index.
KERNEL sample_values(float* __restrict__ out, i64 n, const i64* __restrict__ runs, int run_count, u64 k0, u64 k1, u64 k2,
                     u64 k3, int is_normal, float scale) {
    EACH(i, n) {
        int run = 0;
        for (int end = run_count; end - run > 1;) {
            int middle = (run + end) / 2;
            if (runs[2 * middle] <= i) run = middle;
            else end = middle;
        }
        u64 index = runs[2 * run + 1] + i - runs[2 * run];
        double2 unit = unit_samples(index / 2, k0, k1, k2, k3);
        if (is_normal) {
            // `sin` and `cos` would need local memory, for large angles.
            double direction = index % 2 ? sinpi(2 * unit.y) : cospi(2 * unit.y);
            out[i] = (float)(sqrt(-2 * log(unit.x)) * direction * (double)scale);
        } else {
            out[i] = (float)(2 * (index % 2 ? unit.y : unit.x) - 1) * scale;
        }
    }
}

KERNEL fill_values(float* __restrict__ out, i64 n, float value) {
    EACH(i, n) out[i] = value;
}

// Copies a block with rows of `width` to rows of `stride`, from index `first` on. What falls outside of `out` is dropped.
KERNEL place_block(float* __restrict__ out, i64 out_len, const float* __restrict__ block, i64 n, i64 width, i64 stride,
                   i64 first) {
    EACH(i, n) {
        i64 index = first + i / width * stride + i % width;
        if (index >= 0 && index < out_len) out[index] = block[i];
    }
}
