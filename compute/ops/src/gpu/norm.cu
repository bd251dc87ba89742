// A block has `height` rows, and a thread keeps one pack of columns of a row in its registers. If a row is wider than a block,
// several blocks share it along y, and each reads the others' columns for the row's sums.

typedef Pack<float, PACK> Floats;

struct Share {
    int first_row, end_row;
    // A thread beyond the width reads column 0, and adds and writes nothing.
    int column;
    bool is_inside;
};

INLINE Share own_share(int rows, int width, int height) {
    const int first_row = blockIdx.x * height, column = (blockIdx.y * blockDim.x + threadIdx.x) * PACK;
    return Share{first_row, min(first_row + height, rows), column < width ? column : 0, column < width};
}

// Calls `visit` with the first column of this thread's pack in each other block of the row.
template <class Visit> INLINE void each_foreign_pack(int width, Visit visit) {
#pragma unroll 1
    for (int other = 1; other < gridDim.y; other++) {
        const int block = blockIdx.y + other;
        const int column = ((block < gridDim.y ? block : block - gridDim.y) * blockDim.x + threadIdx.x) * PACK;
        if (column < width) visit(column);
    }
}

// As `FORWARD_ROWS` in norm.rs.
#define ROWS 3
#define EACH_ROW(r) _Pragma("unroll") for (int r = 0; r < ROWS; r++)

// Replaces each row's value by its sum over the block, with one barrier for all rows. Each call needs its own `of_warps`.
INLINE void sum_over_block(float (&sums)[ROWS], Pack<float, ROWS>* of_warps) {
    EACH_ROW(r) sums[r] = over_warp(sums[r], Sum());
    if (threadIdx.x % 32 == 0) of_warps[threadIdx.x / 32].set(sums);
    __syncthreads();
    EACH_ROW(r) sums[r] = 0.0f;
#pragma unroll 2
    for (int warp = 0; warp < blockDim.x / 32; warp++) EACH_ROW(r) sums[r] += of_warps[warp][r];
}

// One block loads while another sums.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(512, 2)

// `statistics` gets what is subtracted from each row and then multiplied. It and `bias` may be null.
KERNEL normalise(real* __restrict__ out, float* __restrict__ statistics, const float* __restrict__ x, const float* __restrict__ weight,
                 const float* __restrict__ bias, int centred, float epsilon, int rows, int width) {
    __shared__ Pack<float, ROWS> of_warps[2][16];
    const Share own = own_share(rows, width, ROWS);
    // The last block repeats its last row.
    auto load = [&](int r, int column) { return LOAD_PACK(x + (i64)min(own.first_row + r, rows - 1) * width + column); };
    Floats values[ROWS];
    EACH_ROW(r) values[r] = load(r, own.column);

    const float inverse_width = 1.0f / width;
    float mean[ROWS] = {}, variance[ROWS] = {};
    auto row_means = [&](float (&sums)[ROWS], bool squares) {
        auto add_pack = [&](int r, const Floats& pack) {
            EACH_IN_PACK(i) sums[r] = squares ? fmaf(pack[i] - mean[r], pack[i] - mean[r], sums[r]) : sums[r] + pack[i];
        };
        if (own.is_inside) EACH_ROW(r) add_pack(r, values[r]);
        EACH_ROW(r) each_foreign_pack(width, [&](int column) { add_pack(r, load(r, column)); });
        sum_over_block(sums, of_warps[squares]);
        EACH_ROW(r) sums[r] *= inverse_width;
    };
    if (centred) row_means(mean, false);
    row_means(variance, true);

    const Floats factor = LOAD_PACK(weight + own.column), shift = LOAD_OPTIONAL_PACK(bias, own.column);
    EACH_ROW(r) {
        const int row = own.first_row + r;
        if (row >= own.end_row || !own.is_inside) continue;
        const float scale = rsqrtf(variance[r] + epsilon);
        float y[PACK];
        EACH_IN_PACK(i) y[i] = fmaf((values[r][i] - mean[r]) * scale, factor[i], shift[i]);
        store_pack(out + (i64)row * width + own.column, y);
        if (statistics && own.column == 0) ((float2*)statistics)[row] = make_float2(mean[r], scale);
    }
}

// Without the number of blocks, the compiler spills registers to fit more of them.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(512, 1)

// The block's row of `parts` gets its share of the weight's gradient, and then that of the bias if there is one. `earlier` is
// added to `dx`, and `rounded_dx` gets a copy of that for matrix products. Both may be null.
KERNEL normalise_backward(float* __restrict__ dx, real* __restrict__ rounded_dx, float* __restrict__ parts, const real* __restrict__ upstream,
                          const float* __restrict__ earlier, const float* __restrict__ x, const float* __restrict__ weight,
                          const float* __restrict__ statistics, int centred, int has_bias, int rows, int width, int height) {
    struct Inputs {
        Pack<real, PACK> dy;
        Floats x, earlier;
        float2 statistics;
    };
    const Share own = own_share(rows, width, height);
    const Floats factor = LOAD_PACK(weight + own.column);
    const float inverse_width = 1.0f / width;
    float of_weight[PACK] = {}, of_bias[PACK] = {};

    auto load = [&](int row) {
        const i64 at = (i64)row * width + own.column;
        return Inputs{LOAD_PACK(upstream + at), LOAD_PACK(x + at), LOAD_OPTIONAL_PACK(earlier, at), ((const float2*)statistics)[row]};
    };
    Inputs next = load(own.first_row);
    for (int row = own.first_row; row < own.end_row; row++) {
        // The next row arrives while this one waits at the barriers.
        const Inputs in = next;
        if (row + 1 < own.end_row) next = load(row + 1);

        const float mean = in.statistics.x, scale = in.statistics.y;
        float weighted = 0.0f, product = 0.0f;
        auto add_pack = [&](const Pack<real, PACK>& dy, const Floats& values, const Floats& factors) {
            EACH_IN_PACK(i) {
                weighted = fmaf(dy[i], factors[i], weighted);
                product = fmaf(dy[i] * factors[i], (values[i] - mean) * scale, product);
            }
        };
        if (own.is_inside) add_pack(in.dy, in.x, factor);
        each_foreign_pack(width, [&](int column) {
            const i64 at = (i64)row * width + column;
            add_pack(LOAD_PACK(upstream + at), LOAD_PACK(x + at), LOAD_PACK(weight + column));
        });
        weighted = centred ? over_block(weighted, Sum()) * inverse_width : 0.0f;
        product = over_block(product, Sum()) * inverse_width;

        float gradient[PACK];
        EACH_IN_PACK(i) {
            const float hat = (in.x[i] - mean) * scale;
            gradient[i] = fmaf(scale, fmaf(-hat, product, fmaf(in.dy[i], factor[i], -weighted)), in.earlier[i]);
            of_weight[i] = fmaf(in.dy[i], hat, of_weight[i]);
            of_bias[i] += in.dy[i];
        }
        if (!own.is_inside) continue;
        store_pack(dx + (i64)row * width + own.column, gradient);
        if (rounded_dx) store_pack(rounded_dx + (i64)row * width + own.column, gradient);
    }

    if (!own.is_inside) return;
    parts += (i64)blockIdx.x * width * (1 + has_bias) + own.column;
    store_pack(parts, of_weight);
    if (has_bias) store_pack(parts + width, of_bias);
}
