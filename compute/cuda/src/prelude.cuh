// What every file of kernels begins with. No header is needed, so NVRTC alone compiles them.

// A file can state a smaller block, to get more registers.
#define KERNEL extern "C" __global__ void __launch_bounds__(512)
#define INLINE static __device__ __forceinline__

typedef long long i64;
typedef unsigned long long u64;
typedef unsigned char u8;

// The upper half of a float. It is read and written as a float, so one text of a kernel serves both types.
struct bf16 {
    unsigned short bits;

    __device__ __forceinline__ operator float() const { return __uint_as_float((unsigned)bits << 16); }

    // To the nearest, and to the even one of two. NaN stays NaN.
    __device__ __forceinline__ void operator=(float x) {
#if __CUDA_ARCH__ >= 800
        asm("cvt.rn.bf16.f32 %0, %1;" : "=h"(bits) : "f"(x));
#else
        unsigned all = __float_as_uint(x);
        bits = (unsigned short)(x != x ? 0x7fff : (all + 0x7fff + (all >> 16 & 1)) >> 16);
#endif
    }
};

INLINE float infinity() { return __uint_as_float(0x7f800000); }

// For `Grid::elementwise`: the statement after it runs for every i below n.
#define EACH(i, n) \
    for (i64 i = (i64)blockIdx.x * blockDim.x + threadIdx.x; i < (n); i += (i64)gridDim.x * blockDim.x)

// For `Gpu::launch_overlapping`. Once all blocks have called this, the next kernel may start if it was launched that way.
INLINE void let_next_kernel_start() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.launch_dependents;");
#endif
}

// Returns when the earlier kernels have ended. A pointer to their results must not be `const` and `__restrict__`, or the
// compiler may move its loads before this call.
INLINE void wait_for_earlier_kernels() {
#if __CUDA_ARCH__ >= 900
    asm volatile("griddepcontrol.wait;" : : : "memory");
#endif
}

struct Sum {
    template <class T> __device__ T operator()(T a, T b) const { return a + b; }
};

struct Largest {
    __device__ float operator()(float a, float b) const { return fmaxf(a, b); }
};

// Combines the values of a warp in a fixed order. All of its threads call this, and get the same bits.
template <class T, class Combine> INLINE T over_warp(T x, Combine combine) {
    for (int distance = 16; distance > 0; distance /= 2) x = combine(x, __shfl_xor_sync(~0u, x, distance));
    return x;
}

// The same for a block of whole warps.
template <class T, class Combine> INLINE T over_block(T x, Combine combine) {
    __shared__ T of_warps[32];
    x = over_warp(x, combine);
    if (threadIdx.x % 32 == 0) of_warps[threadIdx.x / 32] = x;
    __syncthreads();
    const int warps = blockDim.x / 32, lane = threadIdx.x % 32;
    if (warps <= 4) {
        x = of_warps[0];
        for (int warp = 1; warp < warps; warp++) x = combine(x, of_warps[warp]);
    } else {
        x = of_warps[lane < warps ? lane : 0];
        for (int distance = 16; distance > 0; distance /= 2) {
            const T other = __shfl_down_sync(~0u, x, distance);
            if (lane + distance < warps) x = combine(x, other);
        }
        x = __shfl_sync(~0u, x, 0);
    }
    __syncthreads();
    return x;
}

// 2 to the power of x in one instruction. Results below 2^-126 are 0.
INLINE float fast_exp2(float x) {
    float power;
    asm("ex2.approx.ftz.f32 %0, %1;" : "=f"(power) : "f"(x));
    return power;
}

INLINE float fast_exp(float x) { return fast_exp2(x * 1.44269504088896341f); }

// 1 / x in one instruction.
INLINE float fast_reciprocal(float x) {
    float result;
    asm("rcp.approx.ftz.f32 %0, %1;" : "=f"(result) : "f"(x));
    return result;
}

INLINE void quarter_round(unsigned& a, unsigned& b, unsigned& c, unsigned& d) {
    a += b, d ^= a, d = d << 16 | d >> 16;
    c += d, b ^= c, b = b << 12 | b >> 20;
    a += b, d ^= a, d = d << 8 | d >> 24;
    c += d, b ^= c, b = b << 7 | b >> 25;
}

// One block of ChaCha8 (Bernstein 2008) with the key k. As in rand_chacha, the counter has 64 bits and the nonce is 0.
INLINE void chacha8_block(unsigned (&x)[16], u64 counter, u64 k0, u64 k1, u64 k2, u64 k3) {
#define WORDS(x) (unsigned)(x), (unsigned)((x) >> 32)
    const unsigned start[16] = {0x61707865, 0x3320646e, 0x79622d32, 0x6b206574, WORDS(k0), WORDS(k1), WORDS(k2), WORDS(k3),
                                WORDS(counter), 0, 0};
#undef WORDS
#pragma unroll
    for (int word = 0; word < 16; word++) x[word] = start[word];
    for (int twice = 0; twice < 4; twice++) {
        quarter_round(x[0], x[4], x[8], x[12]);
        quarter_round(x[1], x[5], x[9], x[13]);
        quarter_round(x[2], x[6], x[10], x[14]);
        quarter_round(x[3], x[7], x[11], x[15]);
        quarter_round(x[0], x[5], x[10], x[15]);
        quarter_round(x[1], x[6], x[11], x[12]);
        quarter_round(x[2], x[7], x[8], x[13]);
        quarter_round(x[3], x[4], x[9], x[14]);
    }
#pragma unroll
    for (int word = 0; word < 16; word++) x[word] += start[word];
}
