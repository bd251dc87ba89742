// cuBLASLt: products of matrices in column-major order.

#include <unistd.h>

#include <cmath>
#include <cstdlib>
#include <cstring>
#include <set>

#include "state.h"

struct cublasLtContext {
    CUcontext gpu;
};

namespace standin {

static auto& blas_handles = *new std::set<cublasLtHandle_t>;

// What the library's opaque descriptors hold.
struct Layout {
    cudaDataType type;
    int64_t rows, columns, leading;
};

struct Operation {
    cublasComputeType_t compute;
    int32_t transposes_a = 0, transposes_b = 0, epilogue = CUBLASLT_EPILOGUE_DEFAULT;
    const char* bias = nullptr;
    const float *a_scale = nullptr, *b_scale = nullptr;
    // The stand-in's sums always have 32 bits.
    int8_t accumulates_fast = 0;
};

static bool is_fp8(cudaDataType type) { return type == CUDA_R_8F_E4M3 || type == CUDA_R_8F_E5M2; }

struct Preference {
    uint64_t workspace_bytes = 0;
    uint32_t reductions = CUBLASLT_REDUCTION_SCHEME_MASK, alignments[4] = {256, 256, 256, 256};
};

// An algorithm remembers the preference that it was chosen for.
static_assert(sizeof(Preference) <= sizeof(cublasLtMatmulAlgo_t));

// One of the matrices of a product, after its transposition.
struct Operand {
    const char* start;
    cudaDataType type;
    bool is_transposed;
    int64_t rows, columns, leading;

    size_t element_bytes() const { return type == CUDA_R_32F ? 4 : is_fp8(type) ? 1 : 2; }
    int64_t stored_rows() const { return is_transposed ? columns : rows; }

    Range range(bool is_written) const {
        int64_t stored_columns = is_transposed ? rows : columns;
        size_t elements = rows && columns ? (stored_columns - 1) * leading + stored_rows() : 0;
        return {start, elements * element_bytes(), is_written};
    }

    Operand transposed() const { return {start, type, !is_transposed, columns, rows, leading}; }
};

static Operand operand(const void* start, cublasLtMatrixLayout_t descriptor, bool is_transposed) {
    const Layout& layout = *reinterpret_cast<const Layout*>(descriptor);
    Operand stored{static_cast<const char*>(start), layout.type, false, layout.rows, layout.columns, layout.leading};
    return is_transposed ? stored.transposed() : stored;
}

// D = alpha A B + beta C + bias
struct Product {
    Operand a, b, c, d;
    const char* bias;
    float alpha, beta;
    bool is_tf32;
};

static float from_fp8(uint8_t byte, cudaDataType type) {
    const int mantissa = type == CUDA_R_8F_E4M3 ? 3 : 2, bias = mantissa == 3 ? 7 : 15;
    const int exponent = (byte & 0x7f) >> mantissa, fraction = byte & ((1 << mantissa) - 1);
    const float magnitude = std::ldexp(float(exponent ? fraction + (1 << mantissa) : fraction), std::max(exponent, 1) - bias - mantissa);
    return (byte & 0x7f) == 0x7f ? NAN : byte >> 7 ? -magnitude : magnitude;
}

// An element, as the bits of a float.
static uint32_t bits_at(const void* all, cudaDataType type, int64_t at) {
    if (is_fp8(type)) return __builtin_bit_cast(uint32_t, from_fp8(static_cast<const uint8_t*>(all)[at], type));
    return type == CUDA_R_32F ? static_cast<const uint32_t*>(all)[at] : uint32_t{static_cast<const uint16_t*>(all)[at]} << 16;
}

static void store(void* all, cudaDataType type, int64_t at, float x) {
    uint32_t bits = __builtin_bit_cast(uint32_t, x);
    if (type == CUDA_R_32F) static_cast<float*>(all)[at] = x;
    else static_cast<uint16_t*>(all)[at] = x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

// The rows of a factor in panels of `height`, each column by column, as floats. Missing rows are 0.
static void pack(std::vector<float>& packed, const Operand& matrix, int64_t height, bool is_tf32) {
    packed.assign((matrix.rows + height - 1) / height * height * matrix.columns, 0);
    const void* start = matrix.start;
    int64_t down = matrix.is_transposed ? matrix.leading : 1, across = matrix.is_transposed ? 1 : matrix.leading;
    for (int64_t row = 0; row < matrix.rows; row++) {
        float* to = packed.data() + row / height * height * matrix.columns + row % height;
        for (int64_t column = 0, at = row * down; column < matrix.columns; column++, at += across) {
            uint32_t bits = bits_at(start, matrix.type, at);
            if (is_tf32 && (bits & 0x7fffffff) < 0x7f800000) bits = (bits + 0x1000) & ~0x1fffu;
            memcpy(to + column * height, &bits, 4);
        }
    }
}

constexpr int TILE_ROWS = 16, TILE_COLUMNS = 4;

// Each sum is added in the order of its terms.
static void multiply_tile(float (&sums)[TILE_COLUMNS][TILE_ROWS], const float* a, const float* b, int64_t terms) {
    typedef float Half __attribute__((vector_size(TILE_ROWS * 2), aligned(4), may_alias));
    Half upper[TILE_COLUMNS] = {}, lower[TILE_COLUMNS] = {};
    for (int64_t term = 0; term < terms; term++, a += TILE_ROWS, b += TILE_COLUMNS) {
#pragma GCC unroll 4
        for (int column = 0; column < TILE_COLUMNS; column++) {
            upper[column] += reinterpret_cast<const Half*>(a)[0] * b[column];
            lower[column] += reinterpret_cast<const Half*>(a)[1] * b[column];
        }
    }
#pragma GCC unroll 4
    for (int column = 0; column < TILE_COLUMNS; column++) {
        reinterpret_cast<Half*>(sums[column])[0] = upper[column];
        reinterpret_cast<Half*>(sums[column])[1] = lower[column];
    }
}

static void multiply(const Product& product) {
    static thread_local std::vector<float> a, b;
    const Operand &c = product.c, &d = product.d;
    int64_t terms = product.a.columns;
    pack(a, product.a, TILE_ROWS, product.is_tf32);
    pack(b, product.b.transposed(), TILE_COLUMNS, product.is_tf32);
    for (int64_t top = 0; top < d.rows; top += TILE_ROWS) {
        for (int64_t left = 0; left < d.columns; left += TILE_COLUMNS) {
            float sums[TILE_COLUMNS][TILE_ROWS];
            multiply_tile(sums, a.data() + top * terms, b.data() + left * terms, terms);
            for (int64_t column = left; column < std::min<int64_t>(left + TILE_COLUMNS, d.columns); column++) {
                for (int64_t row = top; row < std::min<int64_t>(top + TILE_ROWS, d.rows); row++) {
                    float sum = product.alpha * sums[column - left][row - top];
                    // With a beta of 0 the values of C are not read, so they may be NaN.
                    if (product.beta) sum += product.beta * __builtin_bit_cast(float, bits_at(c.start, c.type, column * c.leading + row));
                    if (product.bias) sum += __builtin_bit_cast(float, bits_at(product.bias, d.type, row));
                    store(const_cast<char*>(d.start), d.type, column * d.leading + row, sum);
                }
            }
        }
    }
}

static cublasStatus_t refuse_blas(const Call& call, cublasStatus_t status, const std::string& cause) {
    call.refuse(CUDA_ERROR_INVALID_VALUE, cause);
    return status;
}

static cublasStatus_t check_handle(const Call& call, cublasLtHandle_t handle) {
    if (!blas_handles.count(handle)) return refuse_blas(call, CUBLAS_STATUS_NOT_INITIALIZED, "the handle was not created");
    if (call.error) return CUBLAS_STATUS_EXECUTION_FAILED;
    if (handle->gpu != call.gpu) return refuse_blas(call, CUBLAS_STATUS_EXECUTION_FAILED, "the handle is of another GPU");
    return CUBLAS_STATUS_SUCCESS;
}

static cublasStatus_t check_operand(const Call& call, const char* name, const Operand& matrix, uint32_t alignment) {
    if (matrix.leading < std::max<int64_t>(1, matrix.stored_rows()))
        return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE,
                           text("the leading dimension of %s is %ld, but it has %ld rows", name, matrix.leading, matrix.stored_rows()));
    if (uintptr_t(matrix.start) % alignment)
        return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE, text("%s is misaligned", name));
    return CUBLAS_STATUS_SUCCESS;
}

static bool overlap(const Range& one, const Range& other) {
    uintptr_t first = uintptr_t(one.address), second = uintptr_t(other.address);
    return one.bytes && other.bytes && first < second + other.bytes && second < first + one.bytes;
}

template <class T> static cublasStatus_t set_attribute(T& field, const void* value, size_t bytes) {
    if (bytes != sizeof field) return CUBLAS_STATUS_INVALID_VALUE;
    memcpy(&field, value, bytes);
    return CUBLAS_STATUS_SUCCESS;
}

template <class Handle, class T> static cublasStatus_t create_descriptor(Handle* handle, T contents) {
    *handle = reinterpret_cast<Handle>(new T(contents));
    return CUBLAS_STATUS_SUCCESS;
}

template <class T> static cublasStatus_t destroy_descriptor(void* handle) {
    delete static_cast<T*>(handle);
    return CUBLAS_STATUS_SUCCESS;
}

}  // namespace standin

using namespace standin;

EXPORT cublasStatus_t cublasLtGetProperty(libraryPropertyType property, int* value) {
    if (property != MAJOR_VERSION && property != MINOR_VERSION && property != PATCH_LEVEL) return CUBLAS_STATUS_INVALID_VALUE;
    *value = property == MAJOR_VERSION ? 13 : 0;
    return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t cublasLtCreate(cublasLtHandle_t* handle) {
    Call call("cublasLtCreate");
    if (call.error) return CUBLAS_STATUS_NOT_INITIALIZED;
    blas_handles.insert(*handle = new cublasLtContext{call.gpu});
    return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t cublasLtMatrixLayoutCreate(cublasLtMatrixLayout_t* layout, cudaDataType type, uint64_t rows, uint64_t columns, int64_t leading) {
    return create_descriptor(layout, Layout{type, int64_t(rows), int64_t(columns), leading});
}

EXPORT cublasStatus_t cublasLtMatmulDescCreate(cublasLtMatmulDesc_t* operation, cublasComputeType_t compute, cudaDataType scale_type) {
    return scale_type == CUDA_R_32F ? create_descriptor(operation, Operation{compute}) : CUBLAS_STATUS_NOT_SUPPORTED;
}

EXPORT cublasStatus_t cublasLtMatmulPreferenceCreate(cublasLtMatmulPreference_t* preference) { return create_descriptor(preference, Preference{}); }

EXPORT cublasStatus_t cublasLtMatrixLayoutDestroy(cublasLtMatrixLayout_t layout) { return destroy_descriptor<Layout>(layout); }

EXPORT cublasStatus_t cublasLtMatmulDescDestroy(cublasLtMatmulDesc_t operation) { return destroy_descriptor<Operation>(operation); }

EXPORT cublasStatus_t cublasLtMatmulPreferenceDestroy(cublasLtMatmulPreference_t preference) { return destroy_descriptor<Preference>(preference); }

EXPORT cublasStatus_t cublasLtMatmulDescSetAttribute(cublasLtMatmulDesc_t descriptor, cublasLtMatmulDescAttributes_t name, const void* value, size_t bytes) {
    Operation& operation = *reinterpret_cast<Operation*>(descriptor);
    if (name == CUBLASLT_MATMUL_DESC_TRANSA) return set_attribute(operation.transposes_a, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_TRANSB) return set_attribute(operation.transposes_b, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_EPILOGUE) return set_attribute(operation.epilogue, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_BIAS_POINTER) return set_attribute(operation.bias, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_A_SCALE_POINTER) return set_attribute(operation.a_scale, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_B_SCALE_POINTER) return set_attribute(operation.b_scale, value, bytes);
    if (name == CUBLASLT_MATMUL_DESC_FAST_ACCUM) return set_attribute(operation.accumulates_fast, value, bytes);
    return CUBLAS_STATUS_NOT_SUPPORTED;
}

EXPORT cublasStatus_t cublasLtMatmulPreferenceSetAttribute(cublasLtMatmulPreference_t descriptor, cublasLtMatmulPreferenceAttributes_t name,
                                                           const void* value, size_t bytes) {
    Preference& preference = *reinterpret_cast<Preference*>(descriptor);
    if (name == CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES) return set_attribute(preference.workspace_bytes, value, bytes);
    if (name == CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK) return set_attribute(preference.reductions, value, bytes);
    if (name < CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES || name > CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES) return CUBLAS_STATUS_NOT_SUPPORTED;
    return set_attribute(preference.alignments[name - CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES], value, bytes);
}

EXPORT cublasStatus_t cublasLtMatmulAlgoGetHeuristic(cublasLtHandle_t handle, cublasLtMatmulDesc_t, cublasLtMatrixLayout_t, cublasLtMatrixLayout_t,
                                                     cublasLtMatrixLayout_t, cublasLtMatrixLayout_t, cublasLtMatmulPreference_t preference, int wanted,
                                                     cublasLtMatmulHeuristicResult_t results[], int* count) {
    if (cublasStatus_t status = check_handle(Call("cublasLtMatmulAlgoGetHeuristic"), handle)) return status;
    if (wanted < 1) return CUBLAS_STATUS_INVALID_VALUE;
    memcpy(&results[0].algo, preference, sizeof(Preference));
    *count = 1;
    return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t cublasLtMatmul(cublasLtHandle_t handle, cublasLtMatmulDesc_t descriptor, const void* alpha,
                                     const void* a, cublasLtMatrixLayout_t a_layout, const void* b, cublasLtMatrixLayout_t b_layout, const void* beta,
                                     const void* c, cublasLtMatrixLayout_t c_layout, void* d, cublasLtMatrixLayout_t d_layout,
                                     const cublasLtMatmulAlgo_t* algorithm, void* workspace, size_t workspace_bytes, cudaStream_t stream) {
    if (cublasStatus_t status = check_handle(Call("cublasLtMatmul"), handle)) return status;
    Call call("cublasLtMatmul", stream);
    if (call.error) return CUBLAS_STATUS_EXECUTION_FAILED;
    const Operation& operation = *reinterpret_cast<const Operation*>(descriptor);
    if (!algorithm) return refuse_blas(call, CUBLAS_STATUS_NOT_SUPPORTED, "the algorithm is not pinned");
    const Preference& preference = *reinterpret_cast<const Preference*>(algorithm);
    if (!alpha || !beta || is_device_address(alpha) || is_device_address(beta))
        return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE, "alpha and beta must be in the host's memory");
    if (uintptr_t(workspace) % 256 || workspace_bytes < preference.workspace_bytes)
        return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE, "the workspace is not aligned to 256 bytes, or too small");

    Product product{operand(a, a_layout, operation.transposes_a), operand(b, b_layout, operation.transposes_b), operand(c, c_layout, false),
                    operand(d, d_layout, false), operation.epilogue == CUBLASLT_EPILOGUE_BIAS ? operation.bias : nullptr,
                    *static_cast<const float*>(alpha), *static_cast<const float*>(beta), false};
    cudaDataType input_type = product.a.type, output_type = product.d.type;
    bool asks_tf32 = input_type == CUDA_R_32F && operation.compute == CUBLAS_COMPUTE_32F_FAST_TF32;
    product.is_tf32 = asks_tf32 && architecture() >= 80;
    bool has_fp8 = is_fp8(input_type) && is_fp8(product.b.type);
    if (has_fp8 && (architecture() < 89 || !operation.transposes_a || operation.transposes_b || product.a.leading % 16 || product.b.leading % 16 ||
                    (input_type == CUDA_R_8F_E5M2 && product.b.type == input_type) || !operation.a_scale || !operation.b_scale))
        return refuse_blas(call, CUBLAS_STATUS_NOT_SUPPORTED, "FP8 needs sm_89, the layout TN, rows of whole 16 bytes, a factor in E4M3, and both scales");
    if ((input_type != product.b.type && !has_fp8) || product.c.type != output_type ||
        (output_type != CUDA_R_32F && (output_type != CUDA_R_16BF || input_type == CUDA_R_32F)) || (operation.compute != CUBLAS_COMPUTE_32F && !asks_tf32))
        return refuse_blas(call, CUBLAS_STATUS_NOT_SUPPORTED,
                           text("there is no product of types %d and %d into %d, computed as %d", input_type, product.b.type, output_type, operation.compute));
    if (output_type == CUDA_R_16BF && preference.reductions & ~CUBLASLT_REDUCTION_SCHEME_COMPUTE_TYPE)
        return refuse_blas(call, CUBLAS_STATUS_NOT_SUPPORTED, "with these reduction schemes, partial sums may be added in bf16");

    int64_t m = product.d.rows, n = product.d.columns, k = product.a.columns;
    if (product.a.rows != m || product.b.rows != k || product.b.columns != n || product.c.rows != m || product.c.columns != n)
        return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE, "the sizes of the matrices do not match");
    const Operand* operands[] = {&product.a, &product.b, &product.c, &product.d};
    const char* names[] = {"A", "B", "C", "D"};
    for (int index = 0; index < 4; index++)
        if (cublasStatus_t status = check_operand(call, names[index], *operands[index], preference.alignments[index])) return status;
    if (!m || !n) return CUBLAS_STATUS_SUCCESS;

    Range left = product.a.range(false), right = product.b.range(false), out = product.d.range(true);
    if (overlap(out, left) || overlap(out, right)) return refuse_blas(call, CUBLAS_STATUS_INVALID_VALUE, "D overlaps a factor");
    Work work{"product", text("%s %ldx%ldx%ld", has_fp8 ? "fp8" : input_type == CUDA_R_16BF ? "bf16" : product.is_tf32 ? "tf32" : "f32", m, n, k), {left, right, out}, nullptr};
    work.operations = uint64_t{2} * m * n * k;
    work.bytes = left.bytes + right.bytes + (product.beta ? 2 : 1) * out.bytes;
    if (product.beta && c != d) work.ranges.push_back(product.c.range(false));
    if (product.bias) work.ranges.push_back({product.bias, m * product.d.element_bytes(), false});
    if (has_fp8) work.ranges.insert(work.ranges.end(), {{operation.a_scale, 4, false}, {operation.b_scale, 4, false}});
    work.ranges.push_back({workspace, workspace_bytes, true});

    static const long long wrong = setting("STANDIN_WRONG_GPU", -1), crashing = setting("STANDIN_CRASHING_GPU", -1),
                           hanging = setting("STANDIN_HANGING_GPU", -1);
    if (call.gpu->number == wrong) product.alpha *= 1.25f;
    if (call.gpu->number == crashing) abort();
    work.run = [product, operation, has_fp8, hangs = call.gpu->number == hanging]() mutable {
        while (hangs) pause();
        if (is_dry()) return;
        if (has_fp8) product.alpha *= *operation.a_scale * *operation.b_scale;
        multiply(product);
    };
    return submit(call, std::move(work)) ? CUBLAS_STATUS_EXECUTION_FAILED : CUBLAS_STATUS_SUCCESS;
}
