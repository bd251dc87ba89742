// A block of 256 threads adds up `together` rows of 32 columns. `out` has a row for each such group of rows.
KERNEL column_sums(float* __restrict__ out, const float* __restrict__ values, i64 rows, i64 columns, i64 together) {
    __shared__ float of_warps[8][32];
    i64 tiles = (columns + 31) / 32, group = blockIdx.x / tiles;
    int warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    i64 column = blockIdx.x % tiles * 32 + lane, first = group * together;
    i64 end = first + together < rows ? first + together : rows;
    float sum = 0.0f;
    if (column < columns) {
#pragma unroll 8
        for (i64 row = first + warp; row < end; row += 8) sum += values[row * columns + column];
    }
    of_warps[warp][lane] = sum;
    __syncthreads();
    if (warp == 0 && column < columns) {
        for (int other = 1; other < 8; other++) sum += of_warps[other][lane];
        out[group * columns + column] = sum;
    }
}
