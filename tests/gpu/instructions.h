// The instructions of PTX that ptx.cc writes calls of. Each takes its line, and then its operands in PTX's order.
// This is a part of builtins.h.

namespace standin::ptx {

// The register of a constraint's letter.
template <char letter> struct Register;
template <> struct Register<'h'> { typedef unsigned short Type; };
template <> struct Register<'r'> { typedef unsigned Type; };
template <> struct Register<'l'> { typedef unsigned long long Type; };
template <> struct Register<'f'> { typedef float Type; };

template <class T> constexpr bool is_float = __is_same(T, float) || __is_same(T, double);

template <char letter, class T> STANDIN_INLINE auto input(T value) {
    typedef typename Register<letter>::Type Type;
    static_assert(!__is_class(T) && sizeof(T) == sizeof(Type) && is_float<T> == is_float<Type>, "the operand's type does not fit its constraint");
    return (Type)value;
}

// What an output holds before it is written: NaN.
template <char letter> STANDIN_INLINE auto unwritten() {
    if constexpr (letter == 'f') return __uint_as_float(~0u);
    else return (typename Register<letter>::Type)~0ull;
}

template <char letter, class T, class Value> STANDIN_INLINE void output(T& to, Value value) { to = (T)input<letter>((T)value); }

// As with ptxas, only a call that remains in a kernel is an error.
__attribute__((error("the target lacks this instruction"))) void missing();

// For instructions that order work which the mock never overlaps.
STANDIN_INLINE void nothing(int) {}

STANDIN_INLINE void mma(int line, float& d0, float& d1, float& d2, float& d3, unsigned a0, unsigned a1, unsigned a2, unsigned a3,
                        unsigned b0, unsigned b1, float c0, float c1, float c2, float c3) {
#ifdef __SANITIZE_THREAD__
    standin_module.fused_products += 16 * 8 * 16 / 32;
#endif
    Fragments own{{a0, a1, a2, a3}, {b0, b1}, {c0, c1, c2, c3}};
    standin_module.multiply(&own, line);
    d0 = own.c[0], d1 = own.c[1], d2 = own.c[2], d3 = own.c[3];
}

template <bool transposes> STANDIN_INLINE MatrixRow load(int line, unsigned long long address, int count) {
    MatrixRow own{address, count, transposes};
    standin_module.load_matrices(&own, line);
    return own;
}
template <bool transposes> STANDIN_INLINE void ldmatrix(int line, unsigned& r0, unsigned long long address) {
    r0 = load<transposes>(line, address, 1).loaded[0];
}
template <bool transposes> STANDIN_INLINE void ldmatrix(int line, unsigned& r0, unsigned& r1, unsigned long long address) {
    MatrixRow own = load<transposes>(line, address, 2);
    r0 = own.loaded[0], r1 = own.loaded[1];
}
template <bool transposes> STANDIN_INLINE void ldmatrix(int line, unsigned& r0, unsigned& r1, unsigned& r2, unsigned& r3, unsigned long long address) {
    MatrixRow own = load<transposes>(line, address, 4);
    r0 = own.loaded[0], r1 = own.loaded[1], r2 = own.loaded[2], r3 = own.loaded[3];
}

// A warp's part of the product, which ends at once. The operands are the sums, four registers of `a`, and the descriptor of `b`,
// as in CUTLASS's `GmmaDescriptor` with `LayoutType::INTERLEAVE` and `Major::K`.
template <int adds, int a_sign, int b_sign, int transposes, class... T> static void wgmma(int line, T&... operands) {
    static_assert(adds == 1 && a_sign == 1 && b_sign == 1 && !transposes, "the stand-in's wgmma only adds a plain product");
    constexpr int count = sizeof...(T) - 5;
    const void* const all[] = {&operands...};
    auto sum = [&](int i) -> float& { return *(float*)all[i]; };
    auto a = [&](int i) { return *(const unsigned*)all[count + i]; };
    auto field = [&](int bit) { return (*(const unsigned long long*)all[count + 4] >> bit & 0x3fff) * 16; };
    for (int i = 0; i < count; i += 4) {
        unsigned b0, b1;
        ldmatrix<false>(line, b0, b1, field(0) + threadIdx.x / 8 % 2 * field(16) + i / 4 * field(32) + threadIdx.x % 8 * 16);
        mma(line, sum(i), sum(i + 1), sum(i + 2), sum(i + 3), a(0), a(1), a(2), a(3), b0, b1, sum(i), sum(i + 1), sum(i + 2), sum(i + 3));
    }
}
template <unsigned pending> STANDIN_INLINE void wgmma_wait(int) {}

template <unsigned fewest, unsigned bytes>
STANDIN_INLINE void cp_async(int line, unsigned long long to, unsigned long long from, unsigned source_bytes = bytes) {
    static_assert(bytes >= fewest && (bytes == 4 || bytes == 8 || bytes == 16), "cp.async.ca copies 4, 8 or 16 bytes, and cp.async.cg 16");
    standin_module.begin_copy(to, (const char*)from, bytes, source_bytes, line);
}
STANDIN_INLINE void commit_group(int) { standin_module.commit_copies(); }
template <unsigned pending> STANDIN_INLINE void wait_group(int) { standin_module.await_copies(pending); }
STANDIN_INLINE void wait_all(int line) { commit_group(line), wait_group<0>(line); }

STANDIN_INLINE void prefetch(int, unsigned long long) {}

STANDIN_INLINE void bf16_of(int, unsigned short& to, float x) {
    unsigned bits = __float_as_uint(x);
    to = x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

// The first number goes into the upper half.
STANDIN_INLINE void bf16x2_of(int line, unsigned& to, float upper, float lower) {
    unsigned short halves[2];
    bf16_of(line, halves[0], lower), bf16_of(line, halves[1], upper);
    to = unsigned(halves[1]) << 16 | halves[0];
}

// E4M3 or E5M2, by the bits of the mantissa. A number that is too large becomes the largest one.
template <int mantissa> STANDIN_INLINE unsigned fp8_of(float x) {
    constexpr int bias = mantissa == 3 ? 7 : 15, dropped = 23 - mantissa;
    const float magnitude = fminf(fabsf(x), mantissa == 3 ? 448.0f : 57344.0f), least_normal = __uint_as_float((128 - bias) << 23);
    const unsigned bits = __float_as_uint(magnitude), sign = __float_as_uint(x) >> 24 & 0x80;
    if (x != x) return 0x7f;
    if (magnitude < least_normal) return sign | unsigned(rintf(magnitude / least_normal * (1 << mantissa)));
    return sign | (bits - ((127 - bias) << 23) + (1 << (dropped - 1)) - 1 + (bits >> dropped & 1)) >> dropped;
}

template <int mantissa> STANDIN_INLINE void fp8x2_of(int, unsigned short& to, float upper, float lower) {
    to = fp8_of<mantissa>(upper) << 8 | fp8_of<mantissa>(lower);
}

STANDIN_INLINE void f16_of(int, unsigned short& to, float x) {
    unsigned bits = __float_as_uint(fabsf(x));
    if (x != x) to = 0x7fff;
    else if (fabsf(x) >= 65520) to = 0x7c00;
    else if (fabsf(x) < 0x1p-14f) to = rintf(fabsf(x) * 0x1p24f);
    else to = (bits - (112 << 23) + 0xfff + (bits >> 13 & 1)) >> 13;
    if (x == x) to |= __float_as_uint(x) >> 16 & 0x8000;
}

STANDIN_INLINE void f32_of_f16(int, float& to, unsigned short x) {
    unsigned bits = x & 0x7fff;
    to = bits < 0x400 ? bits * 0x1p-24f : __uint_as_float((bits << 13) + ((bits < 0x7c00 ? 112 : 224) << 23));
    if (x >> 15) to = -to;
}

// A GPU's result is off by up to 2 units in the last place, so this one drops its last bit.
STANDIN_INLINE void ex2(int, float& to, float x) { to = x < -126 ? 0 : __uint_as_float(__float_as_uint(exp2f(x)) & ~1u); }

STANDIN_INLINE void rcp(int, float& to, float x) { to = fabsf(x) > 0x1p126f ? 0 : 1 / x; }

}  // namespace standin::ptx

// Shared memory has addresses of 32 bits. Any other pointer gives one that is refused.
STANDIN_INLINE size_t __cvta_generic_to_shared(const void* pointer) {
    size_t address = (size_t)pointer - (size_t)&standin_module;
    return address >> 31 ? 0 : address;
}
