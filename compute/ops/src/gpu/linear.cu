// What comes before and after the matrix products of a dense layer. A thread goes down a strip: `height` rows of one pack of columns.

// Without the number of blocks, the compiler spills registers to fit more of them.
#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(256, 2)

// As `SLOPE` and `CUBE` in ../linear.rs.
#define SLOPE 1.595769f
#define CUBE 0.044715f

typedef Pack<real, PACK> Reals;
typedef Pack<float, PACK> Floats;

struct Strip {
    // `index` counts the strips of a column.
    int index, column, first, end;
};

// A thread beyond the matrix gets no rows.
INLINE Strip own_strip(int rows, int columns, int height) {
    const unsigned thread = blockIdx.x * blockDim.x + threadIdx.x, packs = columns / PACK;
    const int index = thread / packs, first = index * height;
    return Strip{index, (int)(thread % packs) * PACK, first, min(first + height, rows)};
}

INLINE float sigmoid(float x) { return fast_reciprocal(1.0f + fast_exp(-x)); }

INLINE float gelu_sigmoid(float x) { return sigmoid(x * fmaf(x * x, SLOPE * CUBE, SLOPE)); }

// Finds the largest magnitude among a kernel's results, which saves FP8 a pass over them.
struct Magnitude {
    float largest = 0.0f;

    __device__ __forceinline__ void add(const float (&values)[PACK]) { EACH_IN_PACK(i) largest = fmaxf(largest, fabsf(values[i])); }

    // Each warp writes its own, rounded as the results are. `magnitudes` may be null.
    __device__ __forceinline__ void write(bf16* magnitudes) const {
        if (!magnitudes) return;
        const float of_warp = over_warp(largest, Largest());
        if (threadIdx.x % 32 == 0) magnitudes[(blockIdx.x * blockDim.x + threadIdx.x) / 32] = of_warp;
    }
};

template <class Function>
INLINE void map_sums(real* out, bf16* magnitudes, const real* sums, const float* bias, int rows, int columns, int height, Function function) {
    const Strip s = own_strip(rows, columns, height);
    const Floats shift = LOAD_OPTIONAL_PACK(bias, s.column);
    Magnitude magnitude;
    in_batches<4>(s.first, s.end, [&](int row) { return LOAD_PACK(sums + (i64)row * columns + s.column); }, [&](int row, const Reals& x) {
        float y[PACK];
        EACH_IN_PACK(i) y[i] = function(x[i] + shift[i]);
        store_pack(out + (i64)row * columns + s.column, y);
        magnitude.add(y);
    });
    magnitude.write(magnitudes);
}

// The three activations. `out` has `columns` columns, and `sums` has twice as many with SwiGLU. `bias` may be null.
KERNEL add_bias(real* __restrict__ out, bf16* __restrict__ magnitudes, const real* __restrict__ sums, const float* __restrict__ bias,
                int rows, int columns, int height) {
    map_sums(out, magnitudes, sums, bias, rows, columns, height, [](float x) { return x; });
}

KERNEL gelu(real* __restrict__ out, bf16* __restrict__ magnitudes, const real* __restrict__ sums, const float* __restrict__ bias,
            int rows, int columns, int height) {
    map_sums(out, magnitudes, sums, bias, rows, columns, height, [](float x) { return x * gelu_sigmoid(x); });
}

KERNEL swiglu(real* __restrict__ out, bf16* __restrict__ magnitudes, const real* __restrict__ sums, const float* __restrict__ bias,
              int rows, int columns, int height) {
    struct Inputs {
        Reals gate, x;
    };
    const Strip s = own_strip(rows, columns, height);
    const Floats gate_shift = LOAD_OPTIONAL_PACK(bias, s.column), shift = LOAD_OPTIONAL_PACK(bias, columns + s.column);
    auto load = [&](int row) {
        const real* gates = sums + (i64)row * 2 * columns + s.column;
        return Inputs{LOAD_PACK(gates), LOAD_PACK(gates + columns)};
    };
    Magnitude magnitude;
    in_batches<4>(s.first, s.end, load, [&](int row, const Inputs& in) {
        float y[PACK];
        EACH_IN_PACK(i) {
            const float gate = in.gate[i] + gate_shift[i];
            y[i] = gate * sigmoid(gate) * (in.x[i] + shift[i]);
        }
        store_pack(out + (i64)row * columns + s.column, y);
        magnitude.add(y);
    });
    magnitude.write(magnitudes);
}

// The gradient of `sums`, from that of the activation. `parts` gets its sum over each strip, and may be null.
KERNEL gelu_backward(real* __restrict__ to, bf16* __restrict__ magnitudes, float* __restrict__ parts, const real* __restrict__ upstream,
                     const real* __restrict__ sums, const float* __restrict__ bias, int rows, int columns, int height) {
    struct Inputs {
        Reals upstream, x;
    };
    const Strip s = own_strip(rows, columns, height);
    const Floats shift = LOAD_OPTIONAL_PACK(bias, s.column);
    float total[PACK] = {};
    Magnitude magnitude;
    auto load = [&](int row) {
        const i64 at = (i64)row * columns + s.column;
        return Inputs{LOAD_PACK(upstream + at), LOAD_PACK(sums + at)};
    };
    in_batches<4>(s.first, s.end, load, [&](int row, const Inputs& in) {
        float dx[PACK];
        EACH_IN_PACK(i) {
            const float x = in.x[i] + shift[i], sigma = gelu_sigmoid(x);
            const float slope = x * fmaf(x * x, 3.0f * SLOPE * CUBE, SLOPE);
            dx[i] = in.upstream[i] * fmaf(fmaf(-sigma, sigma, sigma), slope, sigma);
            total[i] += dx[i];
        }
        store_pack(to + (i64)row * columns + s.column, dx);
        magnitude.add(dx);
    });
    magnitude.write(magnitudes);
    if (parts && s.first < rows) store_pack(parts + (i64)s.index * columns + s.column, total);
}

// Also writes the result of `swiglu` to `out` again, with the same bits, unless that is null.
KERNEL swiglu_backward(real* __restrict__ to, bf16* __restrict__ magnitudes, float* __restrict__ parts, real* __restrict__ out,
                       const real* __restrict__ upstream, const real* __restrict__ sums, const float* __restrict__ bias, int rows,
                       int columns, int height) {
    struct Inputs {
        Reals upstream, gate, x;
    };
    const Strip s = own_strip(rows, columns, height);
    const Floats gate_shift = LOAD_OPTIONAL_PACK(bias, s.column), shift = LOAD_OPTIONAL_PACK(bias, columns + s.column);
    float gate_total[PACK] = {}, total[PACK] = {};
    Magnitude magnitude;
    auto load = [&](int row) {
        const real* gates = sums + (i64)row * 2 * columns + s.column;
        return Inputs{LOAD_PACK(upstream + (i64)row * columns + s.column), LOAD_PACK(gates), LOAD_PACK(gates + columns)};
    };
    // Four rows of floats would not fit the registers, nor four of bf16 from sm_100 on.
    in_batches<(sizeof(real) == 2 && __CUDA_ARCH__ < 1000 ? 4 : 2)>(s.first, s.end, load, [&](int row, const Inputs& in) {
        float d_gate[PACK], dx[PACK], y[PACK];
        EACH_IN_PACK(i) {
            const float gate = in.gate[i] + gate_shift[i], sigma = sigmoid(gate), silu = gate * sigma;
            d_gate[i] = in.upstream[i] * (in.x[i] + shift[i]) * fmaf(silu, 1.0f - sigma, sigma);
            dx[i] = in.upstream[i] * silu;
            y[i] = silu * (in.x[i] + shift[i]);
            gate_total[i] += d_gate[i];
            total[i] += dx[i];
        }
        real* gates = to + (i64)row * 2 * columns + s.column;
        store_pack(gates, d_gate);
        store_pack(gates + columns, dx);
        if (out) store_pack(out + (i64)row * columns + s.column, y);
        magnitude.add(d_gate);
        magnitude.add(dx);
    });
    magnitude.write(magnitudes);
    if (parts && s.first < rows) {
        parts += (i64)s.index * 2 * columns + s.column;
        store_pack(parts, gate_total);
        store_pack(parts + columns, total);
    }
}

// `parts` gets the sum of each strip.
KERNEL strip_sums(float* __restrict__ parts, const real* __restrict__ values, int rows, int columns, int height) {
    const Strip s = own_strip(rows, columns, height);
    float total[PACK] = {};
    in_batches<8>(s.first, s.end, [&](int row) { return LOAD_PACK(values + (i64)row * columns + s.column); }, [&](int, const Reals& x) {
        EACH_IN_PACK(i) total[i] += x[i];
    });
    if (s.first < rows) store_pack(parts + (i64)s.index * columns + s.column, total);
}

// `x + (branch + bias)`. `bias` may be null.
KERNEL add_branch(float* __restrict__ out, const float* __restrict__ x, const real* __restrict__ branch, const float* __restrict__ bias,
                  int rows, int columns, int height) {
    struct Inputs {
        Floats x;
        Reals branch;
    };
    const Strip s = own_strip(rows, columns, height);
    const Floats shift = LOAD_OPTIONAL_PACK(bias, s.column);
    auto load = [&](int row) {
        const i64 at = (i64)row * columns + s.column;
        return Inputs{LOAD_PACK(x + at), LOAD_PACK(branch + at)};
    };
    in_batches<4>(s.first, s.end, load, [&](int row, const Inputs& in) {
        float y[PACK];
        EACH_IN_PACK(i) y[i] = in.x[i] + (in.branch[i] + shift[i]);
        store_pack(out + (i64)row * columns + s.column, y);
    });
}

// Writes a multiple of `part` to the columns from `first` of a matrix with rows of `stride`.
KERNEL put_columns(real* __restrict__ out, const real* __restrict__ part, int stride, int first, float scale, int rows, int columns,
                   int height) {
    const Strip s = own_strip(rows, columns, height);
    in_batches<4>(s.first, s.end, [&](int row) { return LOAD_PACK(part + (i64)row * columns + s.column); }, [&](int row, const Reals& x) {
        float y[PACK];
        EACH_IN_PACK(i) y[i] = scale * x[i];
        store_pack(out + (i64)row * stride + first + s.column, y);
    });
}

// A multiple of some columns of a matrix with rows of `stride`, from `first`. Columns beyond its rows are 0.
KERNEL take_columns(real* __restrict__ out, const real* __restrict__ from, int stride, int first, float scale, int rows, int columns,
                    int height) {
    const Strip s = own_strip(rows, columns, height);
    if (first + s.column >= stride) from = nullptr;
    auto load = [&](int row) { return LOAD_OPTIONAL_PACK(from, (i64)row * stride + first + s.column); };
    in_batches<4>(s.first, s.end, load, [&](int row, const Reals& x) {
        float y[PACK];
        EACH_IN_PACK(i) y[i] = scale * x[i];
        store_pack(out + (i64)row * columns + s.column, y);
    });
}
