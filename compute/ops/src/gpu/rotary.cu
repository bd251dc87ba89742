// A block turns one row: the first `turned` pairs, and it copies the others. `turns` has a cosine and a sine for each pair
// of a head and each position. `direction` is 1, or -1 to turn back. `of_rows` has the position of each row; if it is null,
// every sequence has all `positions`.
KERNEL rotary(real* __restrict__ out, const real* __restrict__ packed, const float* __restrict__ turns, const unsigned* __restrict__ of_rows,
              int positions, int pairs, int turned, int half_head, float direction) {
    const i64 row = (i64)blockIdx.x * 2 * pairs;
    turns += (i64)(of_rows ? of_rows[blockIdx.x] : blockIdx.x % positions) * 2 * half_head;
    for (int pair = threadIdx.x * PACK; pair < pairs; pair += blockDim.x * PACK) {
        const int place = pair % half_head;
        const i64 first = row + 2 * pair - place, second = first + half_head;
        const auto a = LOAD_PACK(packed + first), b = LOAD_PACK(packed + second);
        const Pack<float, PACK> angles[2] = {LOAD_PACK(turns + 2 * place), LOAD_PACK(turns + 2 * place + PACK)};

        float firsts[PACK], seconds[PACK];
        EACH_IN_PACK(i) {
            const float cosine = angles[2 * i / PACK][2 * i % PACK], sine = direction * angles[(2 * i + 1) / PACK][(2 * i + 1) % PACK];
            firsts[i] = pair < turned ? fmaf(a[i], cosine, -b[i] * sine) : a[i];
            seconds[i] = pair < turned ? fmaf(b[i], cosine, a[i] * sine) : b[i];
        }
        store_pack(out + first, firsts);
        store_pack(out + second, seconds);
    }
}
