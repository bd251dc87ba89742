// What the stand-in for NCCL offers of nccl.h. With -DREAL_HEADERS the compiler compares all of it with that header. A test
// of the crate `collective` compares its own declarations with these.
#pragma once

#include <climits>
#include <cstddef>

#include "nvidia.h"

#pragma GCC visibility push(default)
#ifdef REAL_HEADERS
#include <nccl.h>
#else
#define NCCL_CONFIG_UNDEF_INT INT_MIN
#define NCCL_API_MAGIC 0xcafebeef
typedef struct ncclComm* ncclComm_t;
struct ncclUniqueId {
    char internal[128];
};
struct ncclConfig_t {
    size_t size;
    unsigned magic, version;
    int blocking, cgaClusterSize, minCTAs, maxCTAs;
    const char* netName;
    int splitShare, trafficClass;
    const char* commName;
};
#endif

static_assert(NCCL_CONFIG_UNDEF_INT == INT_MIN && NCCL_API_MAGIC == 0xcafebeef && sizeof(ncclUniqueId) == 128);
#define AT(field, offset) static_assert(offsetof(ncclConfig_t, field) == offset);
AT(size, 0) AT(magic, 8) AT(version, 12) AT(blocking, 16) AT(cgaClusterSize, 20) AT(minCTAs, 24) AT(maxCTAs, 28)
AT(netName, 32) AT(splitShare, 40) AT(trafficClass, 44) AT(commName, 48)
#undef AT

#define C STANDIN_CONSTANT
STANDIN_ENUM(ncclResult_t,
    C(ncclSuccess, 0)
    C(ncclUnhandledCudaError, 1)
    C(ncclSystemError, 2)
    C(ncclInvalidArgument, 4)
    C(ncclInvalidUsage, 5)
    C(ncclInProgress, 7))
STANDIN_ENUM(ncclDataType_t, C(ncclUint8, 1) C(ncclFloat32, 7))
STANDIN_ENUM(ncclRedOp_t, C(ncclSum, 0))
#undef C

extern "C" {
ncclResult_t ncclGetVersion(int*);
const char* ncclGetErrorString(ncclResult_t);
const char* ncclGetLastError(ncclComm_t);
ncclResult_t ncclGetUniqueId(ncclUniqueId*);
ncclResult_t ncclCommInitRankConfig(ncclComm_t*, int, ncclUniqueId, int, ncclConfig_t*);
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t*);
ncclResult_t ncclCommAbort(ncclComm_t);
ncclResult_t ncclGroupStart();
ncclResult_t ncclGroupEnd();
ncclResult_t ncclAllReduce(const void*, void*, size_t, ncclDataType_t, ncclRedOp_t, ncclComm_t, cudaStream_t);
ncclResult_t ncclReduceScatter(const void*, void*, size_t, ncclDataType_t, ncclRedOp_t, ncclComm_t, cudaStream_t);
ncclResult_t ncclAllGather(const void*, void*, size_t, ncclDataType_t, ncclComm_t, cudaStream_t);
ncclResult_t ncclSend(const void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t);
ncclResult_t ncclRecv(void*, size_t, ncclDataType_t, int, ncclComm_t, cudaStream_t);
}
#pragma GCC visibility pop
