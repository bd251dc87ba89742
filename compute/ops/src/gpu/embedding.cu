// A block copies the row of one token. That is negative if another rank has the token.
KERNEL look_up(float* __restrict__ out, const real* __restrict__ table, const i64* __restrict__ rows, int width) {
    const i64 row = rows[blockIdx.x];
    if (row < 0) table = nullptr;
    for (int column = threadIdx.x * PACK; column < width; column += blockDim.x * PACK) {
        const auto x = LOAD_OPTIONAL_PACK(table, row * width + column);
        float y[PACK];
        EACH_IN_PACK(i) y[i] = x[i];
        store_pack(out + (i64)blockIdx.x * width + column, y);
    }
}

// A block computes one node of the trees that sum the gradients of a table. `nodes` has its row in `out`, and the range of
// its `terms`. A term is a row of `upstream`, or from `tokens` on, a row of `partial_sums`. `out` may be `partial_sums`.
KERNEL look_up_backward(float* out, const float* upstream, const float* partial_sums, const unsigned* __restrict__ nodes,
                        const unsigned* __restrict__ terms, unsigned tokens, int width, int accumulates) {
    const unsigned* node = nodes + 3 * blockIdx.x;
    for (int column = threadIdx.x * PACK; column < width; column += blockDim.x * PACK) {
        float* destination = out + (i64)node[0] * width + column;
        const auto earlier = LOAD_OPTIONAL_PACK(accumulates ? destination : nullptr, 0);
        auto load = [&](int at) {
            const unsigned term = terms[at];
            return LOAD_PACK((term < tokens ? upstream + (i64)term * width : partial_sums + (i64)(term - tokens) * width) + column);
        };
        float sum[PACK] = {};
        in_batches<4>(node[1], node[2], load, [&](int, const Pack<float, PACK>& x) { EACH_IN_PACK(i) sum[i] += x[i]; });
        EACH_IN_PACK(i) sum[i] += earlier[i];
        store_pack(destination, sum);
    }
}
