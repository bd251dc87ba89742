// What comes before and after the matrix products of a dense layer. A thread goes down a strip: some rows of one column.

// As in product.rs.
#define STRIP 32

// As `Activation`, `SLOPE` and `CUBE` in ../linear.rs.
#define GELU 1
#define SWIGLU 2
#define SLOPE 1.595769f
#define CUBE 0.044715f

struct Strip {
    i64 column, first, end;
};

INLINE i64 strips(i64 rows, i64 columns) { return (rows + STRIP - 1) / STRIP * columns; }

INLINE Strip strip(i64 i, i64 rows, i64 columns) {
    i64 first = i / columns * STRIP;
    return Strip{i % columns, first, first + STRIP < rows ? first + STRIP : rows};
}

INLINE void store(void* to, i64 i, float x, int rounds) {
    if (rounds) ((bf16*)to)[i] = rounded(x);
    else ((float*)to)[i] = x;
}

// Copies a matrix into a factor, unless that is null. Zeros fill the factor's other rows and columns.
INLINE void cast(void* __restrict__ to, const float* __restrict__ from, i64 rows, i64 columns, i64 height, i64 stride,
                 int rounds) {
    EACH(i, to ? strips(height, stride) : 0) {
        Strip s = strip(i, height, stride);
#pragma unroll 8
        for (i64 row = s.first; row < s.end; row++) {
            float x = row < rows && s.column < columns ? from[row * columns + s.column] : 0.0f;
            store(to, row * stride + s.column, x, rounds);
        }
    }
}

KERNEL cast_factors(void* __restrict__ a_to, const float* __restrict__ a, i64 a_rows, i64 a_columns, i64 a_height, i64 a_stride,
                    void* __restrict__ b_to, const float* __restrict__ b, i64 b_rows, i64 b_columns, i64 b_height, i64 b_stride,
                    int rounds) {
    cast(a_to, a, a_rows, a_columns, a_height, a_stride, rounds);
    cast(b_to, b, b_rows, b_columns, b_height, b_stride, rounds);
}

INLINE float sigmoid(float x) { return 1.0f / (1.0f + expf(-x)); }

INLINE float gelu_sigmoid(float x) { return sigmoid(SLOPE * (x + CUBE * x * x * x)); }

// `out` has so many columns, and `sums` has twice as many with SwiGLU. `bias` may be null.
KERNEL activate(float* __restrict__ out, const float* __restrict__ sums, const float* __restrict__ bias, i64 rows, i64 columns,
                i64 stride, int activation) {
    EACH(i, strips(rows, columns)) {
        Strip s = strip(i, rows, columns);
        float shift = bias ? bias[s.column] : 0.0f;
        float other_shift = bias && activation == SWIGLU ? bias[columns + s.column] : 0.0f;
#pragma unroll 4
        for (i64 row = s.first; row < s.end; row++) {
            const float* sum = sums + row * stride + s.column;
            float x = *sum + shift;
            if (activation == GELU) x *= gelu_sigmoid(x);
            if (activation == SWIGLU) x = x * sigmoid(x) * (sum[columns] + other_shift);
            out[row * columns + s.column] = x;
        }
    }
}

// The gradient of a row's product in one of its columns, from that of the activation.
INLINE float before_activation(const float* __restrict__ upstream, const float* __restrict__ sums,
                               const float* __restrict__ bias, i64 column, i64 outputs, int activation) {
    if (activation == GELU) {
        float x = sums[column] + (bias ? bias[column] : 0.0f), s = gelu_sigmoid(x);
        return upstream[column] * (s + x * s * (1.0f - s) * SLOPE * (1.0f + 3.0f * CUBE * x * x));
    }
    i64 half = outputs / 2, first = column < half ? column : column - half;
    float gate = sums[first] + (bias ? bias[first] : 0.0f), s = sigmoid(gate);
    if (column >= half) return upstream[first] * (gate * s);
    float x = sums[half + first] + (bias ? bias[half + first] : 0.0f);
    return upstream[first] * (x * s * (1.0f + gate * (1.0f - s)));
}

// Writes the gradient of the product as a factor to `to`, and the sums of its strips to `parts`; either may be null. `sums` and
// `bias` are those of `activate`. It also casts the weight, to save a launch.
KERNEL cast_gradient(void* __restrict__ to, float* __restrict__ parts, const float* __restrict__ upstream,
                     const float* __restrict__ sums, const float* __restrict__ bias, i64 rows, i64 outputs, i64 stride, int activation,
                     void* __restrict__ w_to, const float* __restrict__ w, i64 w_rows, i64 w_columns, i64 w_height, i64 w_stride,
                     int rounds) {
    i64 columns = activation == SWIGLU ? outputs / 2 : outputs;
    EACH(i, to || parts ? strips(rows, stride) : 0) {
        Strip s = strip(i, rows, stride);
        float total = 0.0f;
#pragma unroll 4
        for (i64 row = s.first; row < s.end; row++) {
            const float* above = upstream + row * columns;
            float x = s.column >= outputs ? 0.0f
                      : activation        ? before_activation(above, sums + row * stride, bias, s.column, outputs, activation)
                                          : above[s.column];
            if (to) store(to, row * stride + s.column, x, rounds);
            total += x;
        }
        if (parts) parts[i] = total;
    }
    cast(w_to, w, w_rows, w_columns, w_height, w_stride, rounds);
}

// The gradient of `n` sums in rows of `outputs`, from that of their activation.
KERNEL activation_gradient(float* __restrict__ out, const float* __restrict__ upstream, const float* __restrict__ sums, i64 n,
                           i64 outputs, int activation) {
    i64 columns = activation == SWIGLU ? outputs / 2 : outputs;
    EACH(i, n) {
        i64 row = i / outputs;
        out[i] = before_activation(upstream + row * columns, sums + row * outputs, nullptr, i % outputs, outputs, activation);
    }
}

// Copies `n` sums, and adds a multiple of `part` to `width` of their columns.
KERNEL add_columns(float* __restrict__ out, const float* __restrict__ sums, const float* __restrict__ part, i64 n, i64 stride,
                   i64 first, i64 width, float scale) {
    EACH(i, n) {
        i64 column = i % stride - first;
        out[i] = column >= 0 && column < width ? sums[i] + scale * part[i / stride * width + column] : sums[i];
    }
}

// A multiple of `width` columns of a matrix. `out` has `n` elements.
KERNEL take_columns(float* __restrict__ out, const float* __restrict__ from, i64 n, i64 stride, i64 first, i64 width, float scale) {
    EACH(i, n) out[i] = scale * from[i / width * stride + first + i % width];
}
