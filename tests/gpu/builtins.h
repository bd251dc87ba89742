// What CUDA C++ has built in, for g++. Every file of kernels is compiled after this one. Atomics are left out on purpose.
// No standard header is included, so that a compilation takes a fraction of a second.

#include "module.h"

#define __global__
#define __device__
#define __host__
#define __forceinline__ inline __attribute__((always_inline))
#define __noinline__ __attribute__((noinline))
#define __align__(bytes) __attribute__((aligned(bytes)))
// One block runs at a time. The driver finds these variables in the table of symbols, and fills them with NaN.
#define __shared__ static

#define STANDIN_EXPORT extern "C" __attribute__((visibility("default")))
#define STANDIN_INLINE static inline __attribute__((always_inline))

typedef decltype(sizeof 0) size_t;

// They are constant for a thread, so the compiler may keep them in registers.
extern __attribute__((visibility("hidden"))) const standin::Index threadIdx, blockIdx, blockDim, gridDim;
asm(".comm threadIdx,12,16\n.comm blockIdx,12,16\n.comm blockDim,12,16\n.comm gridDim,12,16");
constexpr int warpSize = 32;

extern "C" {
// Addresses in shared memory count from here, and must keep their alignment.
__attribute__((visibility("protected"), aligned(1024))) standin::Module standin_module = {&threadIdx, &blockIdx, &blockDim, &gridDim};
}

// Vectors

#define STANDIN_VECTORS(name, T)                                                            \
    struct alignas(2 * sizeof(T)) name##2 { T x, y; };                                      \
    struct alignas(sizeof(T) < 4 ? 4 * sizeof(T) : 16) name##4 { T x, y, z, w; };           \
    STANDIN_INLINE name##2 make_##name##2(T x, T y) { return {x, y}; }                      \
    STANDIN_INLINE name##4 make_##name##4(T x, T y, T z, T w) { return {x, y, z, w}; }
STANDIN_VECTORS(float, float)
STANDIN_VECTORS(double, double)
STANDIN_VECTORS(int, int)
STANDIN_VECTORS(uint, unsigned)
STANDIN_VECTORS(ushort, unsigned short)
STANDIN_VECTORS(uchar, unsigned char)

// Bits

STANDIN_INLINE unsigned __float_as_uint(float x) { return __builtin_bit_cast(unsigned, x); }
STANDIN_INLINE int __float_as_int(float x) { return __builtin_bit_cast(int, x); }
STANDIN_INLINE float __uint_as_float(unsigned x) { return __builtin_bit_cast(float, x); }
STANDIN_INLINE float __int_as_float(int x) { return __builtin_bit_cast(float, x); }
STANDIN_INLINE long long __double_as_longlong(double x) { return __builtin_bit_cast(long long, x); }
STANDIN_INLINE double __longlong_as_double(long long x) { return __builtin_bit_cast(double, x); }
STANDIN_INLINE int __popc(unsigned x) { return __builtin_popcount(x); }
STANDIN_INLINE int __ffs(int x) { return __builtin_ffs(x); }
STANDIN_INLINE int __clz(int x) { return x ? __builtin_clz(x) : 32; }
STANDIN_INLINE unsigned __umulhi(unsigned a, unsigned b) { return (unsigned long long)a * b >> 32; }
STANDIN_INLINE unsigned long long __umul64hi(unsigned long long a, unsigned long long b) { return (unsigned __int128)a * b >> 64; }
template <class T> STANDIN_INLINE T __ldg(const T* address) { return *address; }
template <class T> STANDIN_INLINE void __stwb(T* address, T value) { *address = value; }

// Mathematics. The C library rounds a little differently from a GPU.

#define STANDIN_FUNCTION(name)                                               \
    STANDIN_INLINE float name##f(float x) { return __builtin_##name##f(x); } \
    STANDIN_INLINE float name(float x) { return __builtin_##name##f(x); }    \
    STANDIN_INLINE double name(double x) { return __builtin_##name(x); }
STANDIN_FUNCTION(exp) STANDIN_FUNCTION(exp2) STANDIN_FUNCTION(expm1) STANDIN_FUNCTION(erf) STANDIN_FUNCTION(erfc)
STANDIN_FUNCTION(log) STANDIN_FUNCTION(log2) STANDIN_FUNCTION(log1p) STANDIN_FUNCTION(sqrt) STANDIN_FUNCTION(fabs)
STANDIN_FUNCTION(sin) STANDIN_FUNCTION(cos) STANDIN_FUNCTION(tanh)
STANDIN_FUNCTION(floor) STANDIN_FUNCTION(ceil) STANDIN_FUNCTION(rint) STANDIN_FUNCTION(trunc) STANDIN_FUNCTION(round)

STANDIN_INLINE float fmaf(float a, float b, float c) {
#ifdef __SANITIZE_THREAD__
    standin_module.fused_products++;
#endif
    return __builtin_fmaf(a, b, c);
}
STANDIN_INLINE double fma(double a, double b, double c) { return __builtin_fma(a, b, c); }
STANDIN_INLINE float powf(float x, float y) { return __builtin_powf(x, y); }
STANDIN_INLINE double pow(double x, double y) { return __builtin_pow(x, y); }
STANDIN_INLINE double sinpi(double x) { return __builtin_sin(3.141592653589793 * x); }
STANDIN_INLINE double cospi(double x) { return __builtin_cos(3.141592653589793 * x); }
STANDIN_INLINE float copysignf(float x, float y) { return __builtin_copysignf(x, y); }
STANDIN_INLINE float rsqrtf(float x) { return 1 / __builtin_sqrt(x); }
STANDIN_INLINE double rsqrt(double x) { return 1 / __builtin_sqrt(x); }
STANDIN_INLINE float __expf(float x) { return expf(x); }
STANDIN_INLINE float __logf(float x) { return logf(x); }
STANDIN_INLINE float __fdividef(float a, float b) { return a / b; }
STANDIN_INLINE float __frcp_rn(float x) { return 1 / x; }
template <class T> STANDIN_INLINE bool isnan(T x) { return __builtin_isnan(x); }
template <class T> STANDIN_INLINE bool isinf(T x) { return __builtin_isinf(x); }
template <class T> STANDIN_INLINE bool isfinite(T x) { return __builtin_isfinite(x); }
STANDIN_INLINE int abs(int x) { return x < 0 ? -x : x; }

// A NaN loses against a number.
#define STANDIN_EXTREMES(smaller, larger, T)                              \
    STANDIN_INLINE T smaller(T a, T b) { return a < b || b != b ? a : b; } \
    STANDIN_INLINE T larger(T a, T b) { return a > b || b != b ? a : b; }
STANDIN_EXTREMES(fminf, fmaxf, float)
STANDIN_EXTREMES(fmin, fmax, double)
STANDIN_EXTREMES(min, max, float)
STANDIN_EXTREMES(min, max, double)
STANDIN_EXTREMES(min, max, int)
STANDIN_EXTREMES(min, max, unsigned)
STANDIN_EXTREMES(min, max, long long)
STANDIN_EXTREMES(min, max, unsigned long long)
STANDIN_INLINE unsigned min(int a, unsigned b) { return min(unsigned(a), b); }
STANDIN_INLINE unsigned min(unsigned a, int b) { return min(a, unsigned(b)); }
STANDIN_INLINE unsigned max(int a, unsigned b) { return max(unsigned(a), b); }
STANDIN_INLINE unsigned max(unsigned a, int b) { return max(a, unsigned(b)); }

// Barriers and shuffles

#define STANDIN_LINE int line = __builtin_LINE()

STANDIN_INLINE void __syncthreads(STANDIN_LINE) { standin_module.barrier(line); }
STANDIN_INLINE void __syncwarp(unsigned mask = ~0u, STANDIN_LINE) { standin_module.shuffle(mask, 0, 0, line); }

template <class T> STANDIN_INLINE T standin_shuffle(unsigned mask, T value, unsigned from_lane, int line) {
    static_assert(!__is_class(T) && sizeof(T) <= 8, "only numbers can be shuffled");
    unsigned long long bits = 0;
    __builtin_memcpy(&bits, &value, sizeof value);
    bits = standin_module.shuffle(mask, bits, from_lane, line);
    __builtin_memcpy(&value, &bits, sizeof value);
    return value;
}

template <class T> STANDIN_INLINE T __shfl_sync(unsigned mask, T value, int from, int width = 32, STANDIN_LINE) {
    return standin_shuffle(mask, value, (threadIdx.x % 32 & -width) | (from & (width - 1)), line);
}

template <class T> STANDIN_INLINE T __shfl_xor_sync(unsigned mask, T value, int bits, int width = 32, STANDIN_LINE) {
    unsigned lane = threadIdx.x % 32, from = lane ^ (bits & 31);
    return standin_shuffle(mask, value, from <= (lane | (width - 1)) ? from : lane, line);
}

template <class T> STANDIN_INLINE T __shfl_down_sync(unsigned mask, T value, unsigned by, int width = 32, STANDIN_LINE) {
    unsigned lane = threadIdx.x % 32, from = lane + (by & 31);
    return standin_shuffle(mask, value, from <= (lane | (width - 1)) ? from : lane, line);
}

template <class T> STANDIN_INLINE T __shfl_up_sync(unsigned mask, T value, unsigned by, int width = 32, STANDIN_LINE) {
    unsigned lane = threadIdx.x % 32;
    return standin_shuffle(mask, value, (lane & (width - 1)) >= (by & 31) ? lane - (by & 31) : lane, line);
}

#include "instructions.h"

// The compiler's sanitizers call these, in place of their own libraries.

#define STANDIN_HOOK(name, parameters)                                                                   \
    static __attribute__((used, no_sanitize("thread", "undefined"))) void hook##name parameters asm(#name); \
    static void hook##name parameters

struct StandinPlace {
    const char* file;
    int line;
};
STANDIN_HOOK(__ubsan_handle_type_mismatch_v1_abort, (StandinPlace* at)) { standin_module.fault(true, at->file, at->line); }
STANDIN_HOOK(__ubsan_handle_out_of_bounds_abort, (StandinPlace* at)) { standin_module.fault(false, at->file, at->line); }

#ifdef __SANITIZE_THREAD__
#define STANDIN_ACCESSES(bytes)                                                                    \
    STANDIN_HOOK(__tsan_read##bytes, (void* at)) { standin_module.touch(at, bytes, false); }       \
    STANDIN_HOOK(__tsan_write##bytes, (void* at)) { standin_module.touch(at, bytes, true); }
STANDIN_ACCESSES(1) STANDIN_ACCESSES(2) STANDIN_ACCESSES(4) STANDIN_ACCESSES(8) STANDIN_ACCESSES(16)
STANDIN_HOOK(__tsan_read_range, (void* at, size_t bytes)) { standin_module.touch(at, bytes, false); }
STANDIN_HOOK(__tsan_write_range, (void* at, size_t bytes)) { standin_module.touch(at, bytes, true); }
STANDIN_HOOK(__tsan_init, ()) {}
#endif

// How the driver calls a kernel

namespace standin {

template <class T> constexpr Parameter parameter{T(0.5) ? Parameter::REAL : Parameter::INTEGER, sizeof(T)};
template <class T> constexpr Parameter parameter<T*>{Parameter::WRITTEN, 8};
template <class T> constexpr Parameter parameter<const T*>{Parameter::READ, 8};
template <> constexpr Parameter parameter<const unsigned long long*>{Parameter::TABLE, 8};

template <auto kernel> struct Caller;
template <class... T, void (*kernel)(T...)> struct Caller<kernel> {
    template <int... place> __attribute__((no_sanitize("undefined"))) static void run(const unsigned long long* arguments) {
        kernel(*(const T*)(arguments + place)...);
    }
    static constexpr Parameter parameters[] = {parameter<T>..., {}};
    static constexpr Entry entry(unsigned most_threads) { return {run<__integer_pack(int(sizeof...(T)))...>, sizeof...(T), parameters, most_threads}; }
};

template <int counter> constexpr unsigned most_threads = 1024;

}  // namespace standin

// STANDIN_BEFORE precedes each kernel. `__launch_bounds__` follows its `void`, so it takes the counter's next number.
#define STANDIN_BEFORE(name) constexpr int standin_counter_##name = __COUNTER__;
#define __launch_bounds__(threads, ...) \
    standin_nothing(); template <> constexpr unsigned standin::most_threads<__COUNTER__> = threads; extern "C" void
#define STANDIN_KERNEL(name) \
    STANDIN_EXPORT const standin::Entry standin_kernel_##name = standin::Caller<name>::entry(standin::most_threads<standin_counter_##name + 1>);
