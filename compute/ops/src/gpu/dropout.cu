// As in dropout.rs.
#define THREADS 128

// Element i is dropped if word i of ChaCha8 with the key k is below `dropped`. A thread draws 16 words in a row, but
// neighbouring threads write neighbouring elements.
KERNEL dropout(real* __restrict__ out, const real* __restrict__ values, i64 n, u64 k0, u64 k1, u64 k2, u64 k3, u64 dropped,
               float scale) {
    __shared__ unsigned kept[THREADS];
    unsigned x[16], bits = 0;
    chacha8_block(x, (u64)blockIdx.x * THREADS + threadIdx.x, k0, k1, k2, k3);
#pragma unroll
    for (int word = 0; word < 16; word++) bits |= (unsigned)(x[word] >= dropped) << word;
    kept[threadIdx.x] = bits;
    __syncthreads();
#pragma unroll
    for (int turn = 0; turn < 16; turn++) {
        int own = turn * THREADS + threadIdx.x;
        i64 i = (i64)blockIdx.x * 16 * THREADS + own;
        if (i < n) out[i] = values[i] * (kept[own / 16] >> own % 16 & 1 ? scale : 0.0f);
    }
}
