// A block of THREADS threads has one group of one image: blockIdx.x = image · groups + group.
#define THREADS 256

// Neighbouring threads read neighbouring channels, and the block reads `rows` pixels at a time.
struct Group {
    int members, lanes, rows, lane, row, first_channel;
    // Where the image begins.
    i64 start;
};

INLINE Group group_of_block(int pixels, int channels, int groups) {
    Group g;
    g.members = channels / groups;
    g.lanes = g.members < THREADS ? g.members : THREADS;
    g.rows = THREADS / g.lanes;
    g.lane = threadIdx.x % g.lanes;
    // The threads that are left over have no pixel.
    g.row = (int)threadIdx.x / g.lanes < g.rows ? (int)threadIdx.x / g.lanes : pixels;
    g.first_channel = blockIdx.x % groups * g.members;
    g.start = (i64)(blockIdx.x / groups) * pixels * channels;
    return g;
}

// The statement after it runs for the thread's elements i of the channel c, or of all its channels.
#define PIXELS(i, c) \
    for (i64 i = g.start + (i64)g.row * channels + c; i < g.start + (i64)pixels * channels; i += (i64)g.rows * channels)
#define ELEMENTS(i, c) \
    for (int c = g.first_channel + g.lane; c < g.first_channel + g.members; c += g.lanes) PIXELS(i, c)

// `statistics` gets the mean and the reciprocal standard deviation of each block. `shortcut` may be null.
KERNEL group_norm(float* out, float* statistics, const float* x, const float* weight, const float* bias,
                  const float* shortcut, int pixels, int channels, int groups, float epsilon) {
    Group g = group_of_block(pixels, channels, groups);
    float count = (float)((i64)pixels * g.members), sum = 0, squares = 0;
    ELEMENTS(i, c) sum += x[i];
    float mean = over_block(sum, Sum()) / count;
    ELEMENTS(i, c) squares = fmaf(x[i] - mean, x[i] - mean, squares);
    float spread = 1 / sqrtf(over_block(squares, Sum()) / count + epsilon);
    ELEMENTS(i, c) {
        float y = (x[i] - mean) * (spread * weight[c]) + bias[c] + (shortcut ? shortcut[i] : 0.0f);
        // NaN stays NaN.
        out[i] = y > 0 ? y : 0 * y;
    }
    if (threadIdx.x == 0) {
        statistics[2 * (i64)blockIdx.x] = mean;
        statistics[2 * (i64)blockIdx.x + 1] = spread;
    }
}

// `of_images` gets a row for each image: the gradients of the weights, then those of the biases. `d_shortcut` may be null.
KERNEL group_norm_gradients(float* d_x, float* d_shortcut, float* of_images, const float* gradient, const float* out,
                            const float* statistics, const float* x, const float* weight, int pixels, int channels,
                            int groups) {
    __shared__ float products[THREADS], sums[THREADS];
    Group g = group_of_block(pixels, channels, groups);
    float mean = statistics[2 * (i64)blockIdx.x], spread = statistics[2 * (i64)blockIdx.x + 1];
    float* of_image = of_images + (i64)(blockIdx.x / groups) * 2 * channels;
    float weighted_products = 0, weighted_sums = 0;
    for (int first = 0; first < g.members; first += g.lanes) {
        int c = g.first_channel + first + g.lane;
        bool is_member = first + g.lane < g.members;
        float product = 0, sum = 0;
        if (is_member) PIXELS(i, c) {
            float d = out[i] > 0 ? gradient[i] : 0.0f;
            product = fmaf(d, x[i] - mean, product);
            sum += d;
        }
        products[threadIdx.x] = product;
        sums[threadIdx.x] = sum;
        __syncthreads();
        if (is_member && (int)threadIdx.x < g.lanes) {
            for (int row = 1; row < g.rows; row++) {
                product += products[row * g.lanes + g.lane];
                sum += sums[row * g.lanes + g.lane];
            }
            of_image[c] = product * spread;
            of_image[channels + c] = sum;
            weighted_products += product * spread * weight[c];
            weighted_sums += sum * weight[c];
        }
        __syncthreads();
    }
    float count = (float)((i64)pixels * g.members);
    float slope = spread * spread * (over_block(weighted_products, Sum()) / count);
    float shift = spread * (over_block(weighted_sums, Sum()) / count);
    ELEMENTS(i, c) {
        float d = out[i] > 0 ? gradient[i] : 0.0f;
        d_x[i] = d * (spread * weight[c]) - shift - (x[i] - mean) * slope;
        if (d_shortcut) d_shortcut[i] = d;
    }
}
