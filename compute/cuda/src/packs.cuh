
// What kernels need to run as fast as memory allows: wide accesses, and several of them in flight.
// A file that uses this is compiled twice: with PACK = 8 for rows of whole, aligned packs, and with PACK = 1 for any other.

// N neighbouring elements, which move 16 bytes at a time.
template <class T, int N> struct alignas(N == 1 ? sizeof(T) : 16) Pack {
    T values[N];

    __device__ __forceinline__ float operator[](int i) const { return values[i]; }

    __device__ __forceinline__ void set(const float (&from)[N]) {
#pragma unroll
        for (int i = 0; i < N; i++) values[i] = from[i];
    }
};

#if __CUDA_ARCH__ >= 800
template <> struct alignas(16) Pack<bf16, 8> {
    unsigned pairs[4];

    __device__ __forceinline__ float operator[](int i) const {
        return __uint_as_float(i % 2 ? pairs[i / 2] & 0xffff0000 : pairs[i / 2] << 16);
    }

    __device__ __forceinline__ void set(const float (&from)[8]) {
#pragma unroll
        for (int i = 0; i < 4; i++) pairs[i] = rounded_pair(from[2 * i], from[2 * i + 1]);
    }
};
#endif

// A plain assignment of a pack would let the compiler split it by the elements' type.
template <int N, class T> INLINE Pack<T, N> load_pack(const T* from) {
    Pack<T, N> pack;
    if constexpr (N == 1) pack.values[0] = *from;
#pragma unroll
    for (int i = 0; i < (int)(sizeof pack / 16); i++) ((uint4*)&pack)[i] = ((const uint4*)from)[i];
    return pack;
}

template <int N, class T> INLINE void store_pack(T* to, const float (&values)[N]) {
    Pack<T, N> pack;
    pack.set(values);
    if constexpr (N == 1) *to = pack.values[0];
#pragma unroll
    for (int i = 0; i < (int)(sizeof pack / 16); i++) __stwb((uint4*)to + i, ((const uint4*)&pack)[i]);
}

// Starts to bring an address of global memory into the L2 cache.
INLINE void prefetch(const void* address) { asm volatile("prefetch.global.L2 [%0];" : : "l"(address)); }

#define LOAD_PACK(from) load_pack<PACK>(from)
// Zeros if `base` is null.
#define LOAD_OPTIONAL_PACK(base, offset) ((base) ? load_pack<PACK>((base) + (offset)) : decltype(load_pack<PACK>(base)){})
#define EACH_IN_PACK(i) _Pragma("unroll") for (int i = 0; i < PACK; i++)

// Calls `use(i, load(i))` for each i from `first` to before `end`, in order. It issues BATCH loads before it uses any.
template <int BATCH, class Load, class Use> INLINE void in_batches(int first, int end, Load load, Use use) {
#pragma unroll 1
    for (; first + BATCH <= end; first += BATCH) {
        decltype(load(0)) loaded[BATCH];
#pragma unroll
        for (int i = 0; i < BATCH; i++) loaded[i] = load(first + i);
#pragma unroll
        for (int i = 0; i < BATCH; i++) use(first + i, loaded[i]);
    }
    if constexpr (BATCH > 1) in_batches<1>(first, end, load, use);
}
