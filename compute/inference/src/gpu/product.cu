// Multiplies rows of activations with a matrix in panels. A block takes CHUNK inputs at a time, of which each thread has
// a fixed part, and adds the sums of its threads in their order. So a row has the same bits beside any other rows.

constexpr int THREADS = 256, WARPS = THREADS / 32, CHUNK = 256;

#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(THREADS, 2)

// The columns of a wider result that a matrix has.
struct Result {
    float* out;
    const float* bias;
    int rows, outputs, stride;
    float factor;
    int adds;

    __device__ __forceinline__ void put(int row, int output, float sum) const {
        if (row >= rows || output >= outputs) return;
        float* to = out + (i64)row * stride + output;
        sum = factor * sum + (bias ? bias[output] : 0);
        *to = adds ? *to + sum : sum;
    }
};

// A block has one panel and 8 rows. Those of a panel are neighbours, so that it is read from memory once.
KERNEL serve_product(float* out, const float* __restrict__ x, const u8* __restrict__ panels, const float* bias, int rows,
                     int inputs, int outputs, int stride, float factor, int adds) {
    constexpr int ROWS = 8, PARTS = THREADS / 4;
    __shared__ __align__(16) float partial[ROWS][PARTS][PANEL];
    int bands = (rows + ROWS - 1) / ROWS, first = blockIdx.x % bands * ROWS, panel = blockIdx.x / bands;
    int part = threadIdx.x / 4, output = threadIdx.x % 4 * 4;
    float sums[ROWS][4] = {};
    for (int input = 4 * part; input < inputs; input += CHUNK) {
        float weights[4][4];
        decode(weights, panels + (i64)panel * offset(inputs), input, output, inputs);
#pragma unroll
        for (int row = 0; row < ROWS; row++) {
            if (first + row >= rows) break;
            const float* from = x + (i64)(first + row) * inputs + input;
            Words<float, 4> four;
            if (NUMBERS > 1 || inputs % 4 == 0) {
                four = *(const Words<float, 4>*)from;
            } else {
#pragma unroll
                for (int i = 0; i < 4; i++) four.of[i] = input + i < inputs ? from[i] : 0;
            }
#pragma unroll
            for (int i = 0; i < 16; i++) sums[row][i % 4] = fmaf(weights[i / 4][i % 4], four.of[i / 4], sums[row][i % 4]);
        }
    }
#pragma unroll
    for (int row = 0; row < ROWS; row++)
        *(float4*)&partial[row][part][output] = make_float4(sums[row][0], sums[row][1], sums[row][2], sums[row][3]);
    __syncthreads();
    if (threadIdx.x >= ROWS * PANEL) return;
    int row = threadIdx.x / PANEL;
    float sum = 0;
    for (int other = 0; other < PARTS; other++) sum += partial[row][other][threadIdx.x % PANEL];
    Result{out, bias, rows, outputs, stride, factor, adds}.put(first + row, panel * PANEL + threadIdx.x % PANEL, sum);
}

// A block writes the weights of one output, or of each that is `chosen`, to `out` or else to `near`.
KERNEL serve_read_rows(float* __restrict__ out, bf16* __restrict__ near, const u8* __restrict__ panels, const unsigned* chosen, int inputs) {
    const unsigned output = chosen ? chosen[blockIdx.x] : blockIdx.x;
    for (int input = 4 * threadIdx.x; input < inputs; input += 4 * THREADS) {
        float weights[4][1];
        decode(weights, panels + (i64)(output / PANEL) * offset(inputs), input, output % PANEL, inputs);
#pragma unroll
        for (int i = 0; i < 4; i++) {
            if (input + i >= inputs) break;
            if (out) out[(i64)blockIdx.x * inputs + input + i] = weights[i][0];
            else near[(i64)blockIdx.x * inputs + input + i] = weights[i][0];
        }
    }
}

#if __CUDA_ARCH__ >= 800

// Where 16 bytes of a chunk lie in shared memory, so that the rows of `load_matrices_transposed` are in different banks.
INLINE unsigned shuffled(unsigned unit) { return NUMBERS > 1 ? unit : unit ^ ((unit >> 4 & 1) | (unit >> 3 & 4)); }

// The weights of a panel for 16 of a warp's 32 inputs, as `a` of `mma`. Thread t of a quad has the inputs from
// 8 t + 4 `half` on. Quad q has the outputs q and q + 8, or 2 q and 2 q + 1 if they are quantised.
INLINE void fragment(unsigned (&a)[4], const uint4* chunk, unsigned half) {
    unsigned warp = threadIdx.x / 32, lane = threadIdx.x % 32;
    if constexpr (NUMBERS > 1) {
        float weights[4][2];
        decode(weights, (const u8*)chunk, 32 * warp + lane % 4 * 8 + 4 * half, lane / 4 * 2, CHUNK);
#pragma unroll
        for (int i = 0; i < 4; i++) a[i] = rounded_pair(weights[i / 2 * 2][i % 2], weights[i / 2 * 2 + 1][i % 2]);
    } else {
        unsigned input = 32 * warp + lane % 8 / 2 * 8 + 4 * half + lane / 16 * 2 + lane % 2;
        load_matrices_transposed(a, shared_address(chunk + shuffled(2 * input + lane / 8 % 2)));
    }
}

// Turns two f16 into bf16, and returns what that has lost, which bf16 holds exactly.
INLINE unsigned split(unsigned& pair) {
    float first = from_f16(pair), second = from_f16(pair >> 16);
    pair = rounded_pair(first, second);
    return rounded_pair(first - __uint_as_float(pair << 16), second - __uint_as_float(pair & 0xffff0000));
}

// A block has so many panels, and tiles of 8 rows. The inputs are a multiple of 32.
template <int PANELS, int TILES> INLINE void on_tensor_cores(Result result, const bf16* x, const u8* panels, int inputs) {
    // Chunks wait in a ring, in units of 16 bytes.
    constexpr int UNITS = CHUNK / NUMBERS * SIZE, FIT = 1024 * (PANELS + 1) / (PANELS * UNITS), STAGES = FIT < 8 ? FIT : 8;
    __shared__ __align__(16) uint4 ring[STAGES][PANELS][UNITS];
    int warp = threadIdx.x / 32, quad = threadIdx.x % 32 / 4, t = threadIdx.x % 4;
    int bands = (result.rows + 8 * TILES - 1) / (8 * TILES), first = blockIdx.x % bands * 8 * TILES;
    int first_panel = blockIdx.x / bands * PANELS, last_panel = (result.outputs - 1) / PANEL;
    auto fetch = [&](int chunk) {
        int units = min(UNITS, (int)(offset(inputs) / 16) - chunk * UNITS);
#pragma unroll
        for (int panel = 0; panel < PANELS; panel++) {
            auto from = (const uint4*)(panels + (i64)min(first_panel + panel, last_panel) * offset(inputs)) + chunk * UNITS;
#pragma unroll
            for (int round = 0; round * THREADS < UNITS; round++) {
                int unit = round * THREADS + threadIdx.x;
                if (unit < units) copy_async(shared_address(&ring[chunk % STAGES][panel][shuffled(unit)]), from + unit, 16);
            }
        }
        commit_copies();
    };
    for (int chunk = 0; chunk < STAGES - 1; chunk++) fetch(chunk);

    float sums[TILES][PANELS][4] = {};
    x += (i64)(first + quad) * inputs + 8 * t;
    for (int chunk = 0; chunk * CHUNK < inputs; chunk++) {
        int input = chunk * CHUNK + 32 * warp;
        Words<unsigned, 4> b[TILES];
#pragma unroll
        for (int tile = 0; tile < TILES; tile++) {
            int row = first + 8 * tile + quad;
            b[tile] = row < result.rows && input < inputs ? *(const Words<unsigned, 4>*)(x + 8 * tile * inputs + input) : Words<unsigned, 4>{};
        }
        wait_for_copies<STAGES - 2>();
        __syncthreads();
        fetch(chunk + STAGES - 1);
        if (input >= inputs) continue;
#pragma unroll
        for (int part = 0; part < 2 * PANELS; part++) {
            int panel = part % PANELS, half = part / PANELS;
            unsigned a[4], lost[4];
            fragment(a, ring[chunk % STAGES][panel], half);
#pragma unroll
            for (int i = 0; i < 4; i++) lost[i] = FORMAT == F16 ? split(a[i]) : 0;
#pragma unroll
            for (int tile = 0; tile < TILES; tile++) {
                if (first + 8 * tile >= result.rows) break;
                mma(sums[tile][panel], a, b[tile].of[2 * half], b[tile].of[2 * half + 1]);
                if (FORMAT == F16) mma(sums[tile][panel], lost, b[tile].of[2 * half], b[tile].of[2 * half + 1]);
            }
        }
    }

    constexpr int WIDTH = PANELS * PANEL;
    auto partial = (float(*)[8][WIDTH + 4])ring;
#pragma unroll
    for (int tile = 0; tile < TILES; tile++) {
        if (first + 8 * tile >= result.rows) break;
        __syncthreads();
#pragma unroll
        for (int i = 0; i < 4 * PANELS; i++) {
            int output = NUMBERS > 1 ? 2 * quad + i % 4 / 2 : quad + i % 4 / 2 * 8;
            partial[warp][2 * t + i % 2][i / 4 * PANEL + output] = sums[tile][i / 4][i % 4];
        }
        __syncthreads();
        if (threadIdx.x >= 8 * WIDTH) continue;
        float sum = 0;
        for (int other = 0; other < WARPS; other++) sum += partial[other][threadIdx.x / WIDTH][threadIdx.x % WIDTH];
        result.put(first + 8 * tile + threadIdx.x / WIDTH, first_panel * PANEL + threadIdx.x % WIDTH, sum);
    }
}

#endif

template <int PANELS, int TILES> INLINE void if_possible(Result result, const bf16* x, const u8* panels, int inputs) {
#if __CUDA_ARCH__ >= 800
    if constexpr (FORMAT != F32) on_tensor_cores<PANELS, TILES>(result, x, panels, inputs);
#endif
}

// For rows that wait for the weights: as many blocks as there are panels.
KERNEL serve_product_few(float* out, const bf16* __restrict__ x, const u8* __restrict__ panels, const float* bias, int rows,
                         int inputs, int outputs, int stride, float factor, int adds) {
    if_possible<1, 2>({out, bias, rows, outputs, stride, factor, adds}, x, panels, inputs);
}

// More tiles would not fit the registers of two blocks.
KERNEL serve_product_many(float* out, const bf16* __restrict__ x, const u8* __restrict__ panels, const float* bias, int rows,
                          int inputs, int outputs, int stride, float factor, int adds) {
    if_possible<2, 6>({out, bias, rows, outputs, stride, factor, adds}, x, panels, inputs);
}
