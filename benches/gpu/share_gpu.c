// Lets several ranks share one GPU over the real NCCL, for bits.py.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#ifdef REPORT_NEWER_NCCL
// Linked to NCCL, this is COHORT_NCCL_LIBRARY. Cohort accepts a shared GPU only from NCCL 2.30,
// although ranks with different host ids can share one in any version.
int ncclGetVersion(int* version) {
    *version = 23003;
    return 0;
}
#else
// In LD_PRELOAD, this gives the GPU to each process that has been assigned one, as a host of its own.
__attribute__((constructor)) static void share_gpu(void) {
    const char* assigned = getenv("CUDA_VISIBLE_DEVICES");
    if (!assigned || strlen(assigned) != 1) return;

    char host_id[32];
    snprintf(host_id, sizeof host_id, "host-%d", getpid());
    setenv("NCCL_HOSTID", host_id, 1);
    setenv("CUDA_VISIBLE_DEVICES", SHARED_GPU, 1);
}
#endif
