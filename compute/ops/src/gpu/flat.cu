// A thread has one pack of the `n` elements.
INLINE i64 own_pack() { return ((i64)blockIdx.x * blockDim.x + threadIdx.x) * PACK; }

template <class To, class From> INLINE void convert(To* out, const From* from, i64 n) {
    const i64 at = own_pack();
    if (at >= n) return;
    const auto x = LOAD_PACK(from + at);
    float y[PACK];
    EACH_IN_PACK(i) y[i] = x[i];
    store_pack(out + at, y);
}

// `out` may be `a` or `b`.
KERNEL add(real* out, const real* a, const real* b, i64 n) {
    const i64 at = own_pack();
    if (at >= n) return;
    const auto x = LOAD_PACK(a + at), y = LOAD_PACK(b + at);
    float sum[PACK];
    EACH_IN_PACK(i) sum[i] = x[i] + y[i];
    store_pack(out + at, sum);
}

// A row of blocks computes `a + (b + (c + …))` for one row of `table`, which has the length, the address of the result and
// those of the terms. The result may be one of the terms.
KERNEL sum_from_right(const u64* __restrict__ table, int term_count) {
    const u64* row = table + (2 + term_count) * blockIdx.y;
    float* out = (float*)row[1];
    const i64 packs = row[0] / PACK;
    EACH(pack, packs) {
        auto load = [&](int from_end) { return LOAD_PACK((const float*)row[1 + term_count - from_end] + pack * PACK); };
        const auto last = load(0), before_last = load(1);
        float sum[PACK];
        EACH_IN_PACK(i) sum[i] = before_last[i] + last[i];
        in_batches<2>(2, term_count, load, [&](int, const Pack<float, PACK>& x) { EACH_IN_PACK(i) sum[i] = x[i] + sum[i]; });
        store_pack(out + pack * PACK, sum);
    }
}

KERNEL narrow(real* __restrict__ out, const float* __restrict__ from, i64 n) { convert(out, from, n); }

KERNEL widen(float* __restrict__ out, const real* __restrict__ from, i64 n) { convert(out, from, n); }

// Copies a matrix of `n` elements to its segments of columns, one after another, or back.
KERNEL regroup(float* out, const float* from, const i64* widths, i64 columns, i64 n, i64 to_segments) {
    EACH(i, n) {
        const i64 row = i / columns, column = i % columns;
        const i64* width = widths;
        i64 first = 0;
        while (column >= first + *width) first += *width++;
        const i64 j = n / columns * first + row * *width + column - first;
        out[to_segments ? j : i] = from[to_segments ? i : j];
    }
}

// `parts` has the address, the place in `out` and the length of each part. A row of blocks copies one.
KERNEL join(float* out, const u64* parts) {
    const u64* part = parts + 3 * blockIdx.y;
    const float* from = (const float*)part[0];
    EACH(i, (i64)part[2]) out[part[1] + i] = from[i];
}
