// The types and constants of NVIDIA's headers that the stand-ins use. With -DREAL_HEADERS the real ones are used instead:
// the compiler then compares every function with its declaration, and every constant below with its real value.
#pragma once

#ifdef REAL_HEADERS
// The headers of the short floats would need one more package, and only pointers to them are used.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
struct __half;
struct __nv_bfloat16;
#pragma GCC visibility push(default)
#include <cublasLt.h>
#include <cuda.h>
#include <nvrtc.h>
// CUDA 13 gives this name to a newer function with the same parameters. We call the one that CUDA 12.0 has too.
#ifdef cuEventElapsedTime
#undef cuEventElapsedTime
extern "C" decltype(cuEventElapsedTime_v2) cuEventElapsedTime;
#endif
#pragma GCC visibility pop
#define STANDIN_CONSTANT(name, value) static_assert(name == value);
#define STANDIN_ENUM(type, constants) constants static_assert(sizeof(type) == sizeof(int));
#else
#define STANDIN_CONSTANT(name, value) name = value,
#define STANDIN_ENUM(type, constants) enum type : int { constants };
typedef int CUdevice;
typedef unsigned long long CUdeviceptr;
typedef struct CUctx_st* CUcontext;
typedef struct CUevent_st* CUevent;
typedef struct CUfunc_st* CUfunction;
typedef struct CUmod_st* CUmodule;
typedef struct CUmemPoolHandle_st* CUmemoryPool;
typedef struct CUstream_st* CUstream;
typedef struct CUstream_st* cudaStream_t;
typedef struct _nvrtcProgram* nvrtcProgram;
typedef struct cublasLtContext* cublasLtHandle_t;
typedef struct cublasLtMatrixLayoutOpaque_t* cublasLtMatrixLayout_t;
typedef struct cublasLtMatmulDescOpaque_t* cublasLtMatmulDesc_t;
typedef struct cublasLtMatmulPreferenceOpaque_t* cublasLtMatmulPreference_t;
struct cublasLtMatmulAlgo_t {
    unsigned long data[8];
};
struct cublasLtMatmulHeuristicResult_t {
    cublasLtMatmulAlgo_t algo;
};
struct CUuuid {
    char bytes[16];
};
#endif

#define STANDIN_ERRORS(X)                                                                           \
    X(CUDA_SUCCESS, 0, "no error")                                                                  \
    X(CUDA_ERROR_INVALID_VALUE, 1, "invalid argument")                                              \
    X(CUDA_ERROR_OUT_OF_MEMORY, 2, "out of memory")                                                 \
    X(CUDA_ERROR_NOT_INITIALIZED, 3, "initialization error")                                        \
    X(CUDA_ERROR_NO_DEVICE, 100, "no CUDA-capable device is detected")                              \
    X(CUDA_ERROR_INVALID_DEVICE, 101, "invalid device ordinal")                                     \
    X(CUDA_ERROR_INVALID_IMAGE, 200, "device kernel image is invalid")                              \
    X(CUDA_ERROR_INVALID_CONTEXT, 201, "invalid device context")                                    \
    X(CUDA_ERROR_NO_BINARY_FOR_GPU, 209, "no kernel image is available for execution on the device") \
    X(CUDA_ERROR_INVALID_HANDLE, 400, "invalid resource handle")                                    \
    X(CUDA_ERROR_NOT_FOUND, 500, "named symbol not found")                                          \
    X(CUDA_ERROR_NOT_READY, 600, "device not ready")                                                \
    X(CUDA_ERROR_ILLEGAL_ADDRESS, 700, "an illegal memory access was encountered")                  \
    X(CUDA_ERROR_MISALIGNED_ADDRESS, 716, "misaligned address")                                     \
    X(CUDA_ERROR_LAUNCH_FAILED, 719, "unspecified launch failure")                                  \
    X(CUDA_ERROR_NOT_SUPPORTED, 801, "operation not supported")

#define C STANDIN_CONSTANT
#define STANDIN_ERROR(name, value, text) C(name, value)
STANDIN_ENUM(CUresult, STANDIN_ERRORS(STANDIN_ERROR))
STANDIN_ENUM(CUdevice_attribute,
    C(CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT, 16)
    C(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, 75)
    C(CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR, 76)
    C(CU_DEVICE_ATTRIBUTE_MEMORY_POOLS_SUPPORTED, 115))
STANDIN_ENUM(CUmemPool_attribute, C(CU_MEMPOOL_ATTR_RELEASE_THRESHOLD, 4))
STANDIN_ENUM(CUstream_flags, C(CU_STREAM_NON_BLOCKING, 1))
STANDIN_ENUM(CUevent_flags, C(CU_EVENT_BLOCKING_SYNC, 1) C(CU_EVENT_DISABLE_TIMING, 2))
STANDIN_ENUM(CUlaunchAttributeID, C(CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION, 6))
#ifndef REAL_HEADERS
struct CUlaunchAttribute {
    CUlaunchAttributeID id;
    alignas(8) char value[64];
};
struct CUlaunchConfig {
    unsigned gridDimX, gridDimY, gridDimZ, blockDimX, blockDimY, blockDimZ, sharedMemBytes;
    CUstream hStream;
    CUlaunchAttribute* attrs;
    unsigned numAttrs;
};
#endif

STANDIN_ENUM(nvrtcResult,
    C(NVRTC_SUCCESS, 0)
    C(NVRTC_ERROR_INVALID_INPUT, 3)
    C(NVRTC_ERROR_INVALID_PROGRAM, 4)
    C(NVRTC_ERROR_INVALID_OPTION, 5)
    C(NVRTC_ERROR_COMPILATION, 6))

STANDIN_ENUM(libraryPropertyType, C(MAJOR_VERSION, 0) C(MINOR_VERSION, 1) C(PATCH_LEVEL, 2))
STANDIN_ENUM(cudaDataType, C(CUDA_R_32F, 0) C(CUDA_R_16BF, 14) C(CUDA_R_8F_E4M3, 28) C(CUDA_R_8F_E5M2, 29))
STANDIN_ENUM(cublasStatus_t,
    C(CUBLAS_STATUS_SUCCESS, 0)
    C(CUBLAS_STATUS_NOT_INITIALIZED, 1)
    C(CUBLAS_STATUS_INVALID_VALUE, 7)
    C(CUBLAS_STATUS_EXECUTION_FAILED, 13)
    C(CUBLAS_STATUS_NOT_SUPPORTED, 15))
STANDIN_ENUM(cublasOperation_t, C(CUBLAS_OP_N, 0) C(CUBLAS_OP_T, 1))
STANDIN_ENUM(cublasComputeType_t, C(CUBLAS_COMPUTE_32F, 68) C(CUBLAS_COMPUTE_32F_FAST_TF32, 77))
STANDIN_ENUM(cublasLtMatmulDescAttributes_t,
    C(CUBLASLT_MATMUL_DESC_TRANSA, 3)
    C(CUBLASLT_MATMUL_DESC_TRANSB, 4)
    C(CUBLASLT_MATMUL_DESC_EPILOGUE, 7)
    C(CUBLASLT_MATMUL_DESC_BIAS_POINTER, 8)
    C(CUBLASLT_MATMUL_DESC_A_SCALE_POINTER, 17)
    C(CUBLASLT_MATMUL_DESC_B_SCALE_POINTER, 18)
    C(CUBLASLT_MATMUL_DESC_FAST_ACCUM, 25))
STANDIN_ENUM(cublasLtEpilogue_t, C(CUBLASLT_EPILOGUE_DEFAULT, 1) C(CUBLASLT_EPILOGUE_BIAS, 4))
STANDIN_ENUM(cublasLtMatmulPreferenceAttributes_t,
    C(CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES, 1)
    C(CUBLASLT_MATMUL_PREF_REDUCTION_SCHEME_MASK, 3)
    C(CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_A_BYTES, 5)
    C(CUBLASLT_MATMUL_PREF_MIN_ALIGNMENT_D_BYTES, 8))
STANDIN_ENUM(cublasLtReductionScheme_t, C(CUBLASLT_REDUCTION_SCHEME_COMPUTE_TYPE, 2) C(CUBLASLT_REDUCTION_SCHEME_MASK, 7))
#undef C
