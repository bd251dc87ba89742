// As in sums.rs.
#define COLUMNS 16
#define MAX_THREADS_PER_COLUMN 32
#define SQUARES_PER_SUM 256

// A block adds up `together` rows of COLUMNS columns. `out` has a row for each such group of rows.
KERNEL column_sums(float* __restrict__ out, const float* __restrict__ values, i64 rows, i64 columns, i64 together) {
    __shared__ float parts[MAX_THREADS_PER_COLUMN][COLUMNS];
    const i64 tiles = (columns + COLUMNS - 1) / COLUMNS, group = blockIdx.x / tiles;
    const int part = threadIdx.x / COLUMNS, part_count = blockDim.x / COLUMNS, place = threadIdx.x % COLUMNS;
    const i64 column = blockIdx.x % tiles * COLUMNS + place, first = group * together;
    const int own_rows = column < columns ? (int)(min(together, rows - first) - part + part_count - 1) / part_count : 0;

    float sum = 0.0f;
    auto load = [&](int turn) { return values[(first + part + turn * part_count) * columns + column]; };
    in_batches<8>(0, own_rows, load, [&](int, float x) { sum += x; });
    parts[part][place] = sum;
    __syncthreads();
    if (part == 0 && column < columns) {
        for (int other = 1; other < part_count; other++) sum += parts[other][place];
        out[group * columns + column] = sum;
    }
}

// A block adds the squares of SQUARES_PER_SUM values: first of neighbours, then of neighbouring pairs, and so on.
KERNEL square_sums(double* __restrict__ out, const float* __restrict__ values, i64 n) {
    __shared__ double sums[SQUARES_PER_SUM];
    const i64 at = (i64)blockIdx.x * SQUARES_PER_SUM + threadIdx.x;
    const double value = at < n ? values[at] : 0.0f;
    sums[threadIdx.x] = value * value;
    for (int distance = 1; distance < SQUARES_PER_SUM; distance *= 2) {
        __syncthreads();
        if (threadIdx.x % (2 * distance) == 0) sums[threadIdx.x] += sums[threadIdx.x + distance];
    }
    if (threadIdx.x == 0) out[blockIdx.x] = sums[0];
}
