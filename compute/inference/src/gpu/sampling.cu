// Draws a token as ../sampling.rs does, with a block for each row of logits. Instead of sorting, it narrows down a range of
// the tokens' order in a few passes over the row.

#undef KERNEL
#define KERNEL extern "C" __global__ void __launch_bounds__(512, 1)

// As in sampling.rs.
constexpr unsigned NOT_FINITE = ~0u, NO_TOKEN = ~1u;
constexpr u64 NO_RANK = ~0ull;

struct Draw {
    double row, first_edit, end_edit, vocabulary, temperature, top_k, top_p, min_p, uniform;
};

struct Edit {
    unsigned token;
    float bias, factor, penalty;
};

struct Least {
    __device__ u64 operator()(u64 a, u64 b) const { return min(a, b); }
};

struct Row {
    const float* logits;
    int length;

    template <class Visit> __device__ __forceinline__ void each(Visit visit) const {
        auto load = [&](int turn) { return logits[turn * blockDim.x + threadIdx.x]; };
        in_batches<16>(0, (length - threadIdx.x + blockDim.x - 1) / blockDim.x, load,
                       [&](int turn, float logit) { visit(turn * blockDim.x + threadIdx.x, logit); });
    }

    // Orders by descending logit, and then by token.
    __device__ __forceinline__ u64 rank(unsigned token, float logit) const {
        const unsigned bits = __float_as_uint(logit);
        return (u64)(bits >> 31 ? bits : bits ^ 0x7fffffff) * length + token;
    }

    template <class Amount> __device__ __forceinline__ double sum(Amount amount) const {
        float own = 0;
        each([&](unsigned token, float logit) { own += amount(token, logit); });
        return over_block((double)own, Sum());
    }
};

struct Prefix {
    u64 last;
    double amount;
};

// Finds the shortest run of tokens whose amounts reach `target`, in an `order` from `low` to `high`. It has at least one
// token with an amount, and at most all of them.
template <class Order, class Amount> INLINE Prefix shortest_prefix(const Row& row, u64 low, u64 high, double target, Order order, Amount amount) {
    constexpr int BINS = 8;
    double before = 0;
    while (true) {
        int shift = 0;
        while ((high - low) >> shift >= BINS) shift++;
        float bins[BINS] = {};
        // The complement of the last place, so that both are minima.
        u64 first = NO_RANK, not_last = NO_RANK;
        row.each([&](unsigned token, float logit) {
            const u64 place = order(token, logit);
            if (place - low > high - low) return;
            const float own = amount(token, logit);
            if (own == 0) return;
            first = min(first, place), not_last = min(not_last, ~place);
            const int bin = (int)((place - low) >> shift);
#pragma unroll
            for (int i = 0; i < BINS; i++) bins[i] += i == bin ? own : 0.0f;
        });
        first = over_block(first, Least());
        const u64 last = ~over_block(not_last, Least());

        int chosen = 0;
        double inside = 0;
#pragma unroll
        for (int i = 0; i < BINS; i++) {
            const double total = over_block((double)bins[i], Sum());
            if (total > 0 && (inside == 0 || before + inside < target)) before += inside, inside = total, chosen = i;
        }
        const u64 start = low + ((u64)chosen << shift);
        low = max(first, start), high = min(last, start + ((1ull << shift) - 1));
        if (low >= high) return {low, before + inside};
    }
}

// Rows have `width` logits, which the edits change.
KERNEL serve_sample(unsigned* tokens, float* logits, const double* __restrict__ draws, const unsigned* __restrict__ edits, int width) {
    const Draw& draw = ((const Draw*)draws)[blockIdx.x];
    logits += (i64)draw.row * width;
    auto answer = [&](unsigned token) {
        if (threadIdx.x == 0) tokens[blockIdx.x] = token;
    };
    if (Row{logits, width}.sum([](unsigned, float logit) { return logit * 0.0f; }) != 0) return answer(NOT_FINITE);

    for (int at = (int)draw.first_edit + threadIdx.x; at < (int)draw.end_edit; at += blockDim.x) {
        const Edit edit = ((const Edit*)edits)[at];
        const float logit = logits[edit.token] + edit.bias;
        logits[edit.token] = (logit < 0 ? logit * edit.factor : logit / edit.factor) - edit.penalty;
    }
    __syncthreads();

    const Row row{logits, (int)draw.vocabulary};
    auto by_rank = [&](unsigned token, float logit) { return row.rank(token, logit); };
    u64 top = NO_RANK;
    row.each([&](unsigned token, float logit) { top = min(top, row.rank(token, logit)); });
    top = over_block(top, Least());
    const float largest = logits[top % row.length];
    if (largest == -infinity()) return answer(NO_TOKEN);
    // A penalty can make a logit infinite, and leave no weights to draw by.
    if (draw.temperature == 0 || draw.top_k == 1 || !(largest < infinity())) return answer(top % row.length);

    // Tokens after `last` are ruled out. At first these are the ones that weigh less than an f32 can hold.
    const float factor = fminf(1.44269504f / (float)draw.temperature, 3e38f), min_p = (float)draw.min_p;
    u64 last = row.rank(row.length - 1, largest - 127 / factor);
    if (draw.top_k < row.length) last = shortest_prefix(row, top, last, draw.top_k, by_rank, [](unsigned, float) { return 1.0f; }).last;
    auto weight = [&](unsigned token, float logit) { return row.rank(token, logit) <= last ? fast_exp2((logit - largest) * factor) : 0.0f; };
    auto allowed_weight = [&](unsigned token, float logit) {
        const float own = weight(token, logit);
        return own >= min_p ? own : 0.0f;
    };

    if (draw.top_p < 1) {
        const Prefix nucleus = shortest_prefix(row, top, last, draw.top_p * row.sum(weight), by_rank, allowed_weight);
        answer(shortest_prefix(row, top, nucleus.last, draw.uniform * nucleus.amount, by_rank, allowed_weight).last % row.length);
    } else {
        auto by_token = [](unsigned token, float) { return (u64)token; };
        answer(shortest_prefix(row, 0, row.length - 1, draw.uniform * row.sum(allowed_weight), by_token, allowed_weight).last);
    }
}
