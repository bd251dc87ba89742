// Kernels with and without mistakes.

KERNEL copy(float* out, const float* in, i64 n) {
    EACH(i, n) out[i] = in[i];
}

KERNEL copy_first(float* out, const u64* table) {
    *out = *(const float*)table[0];
}

KERNEL read_at(float* out, u64 address) {
    *out = *(const float*)address;
}

KERNEL copy_four(float* out, const float* in) {
    *(float4*)out = *(const float4*)in;
}

KERNEL divide(int* out, int a, int b) {
    *out = a / b;
}

// Each thread gives the number of the thread `distance` further on.
KERNEL rotate(float* out, int distance, int waits) {
    __shared__ float values[64];
    values[threadIdx.x] = threadIdx.x;
    if (waits) __syncthreads();
    out[blockIdx.x * blockDim.x + threadIdx.x] = values[(threadIdx.x + distance) % blockDim.x];
}

KERNEL leave_before_barrier(unsigned staying) {
    if (threadIdx.x >= staying) return;
    __syncthreads();
}

KERNEL two_barriers(unsigned first) {
    if (threadIdx.x < first) __syncthreads();
    else __syncthreads();
}

KERNEL leave_before_shuffle(float* out, unsigned staying) {
    if (threadIdx.x < staying) *out = __shfl_xor_sync(~0u, 1.0f, 1);
}

KERNEL shuffles(int* out) {
    int own = threadIdx.x;
    out += 6 * own;
    out[0] = __shfl_sync(~0u, own, 3);
    out[1] = __shfl_sync(~0u, own, 3, 8);
    out[2] = __shfl_down_sync(~0u, own, 2, 16);
    out[3] = __shfl_up_sync(~0u, own, 2);
    out[4] = own % 32 < 16 ? __shfl_xor_sync(0xffff, own, 1) : -1;
    out[5] = over_block((double)own, Sum());
}

// A block for each row.
KERNEL scale_rows(float* out, const float* in, const float* scales, int width) {
    i64 row = (i64)blockIdx.x * width;
    for (int i = threadIdx.x; i < width; i += blockDim.x) out[row + i] = fmaf(in[row + i], scales[i], 1);
}
