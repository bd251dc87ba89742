
// The instructions of tensor cores, and the copies that feed them. Every file of kernels has them after `prelude.cuh`.
// In the comments, a thread is number `t` of the four in quad `q`: its lane is 4 q + t. A register holds two bf16, the
// first in its lower half.

#if __CUDA_ARCH__ >= 800

// These instructions name shared memory by 32 bits.
INLINE unsigned shared_address(const void* pointer) { return (unsigned)__cvta_generic_to_shared(pointer); }

// A whole warp adds a (16 x 16) times b (16 x 8) to sums (16 x 8).
//   a[i]:    row q + 8 (i % 2), columns 2 t + 8 (i / 2) and the next
//   b0, b1:  column q, rows 2 t and the next; the same 8 rows down
//   sums[i]: row q + 8 (i / 2), column 2 t + i % 2
INLINE void mma(float (&sums)[4], const unsigned (&a)[4], unsigned b0, unsigned b1) {
    asm volatile("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 {%0, %1, %2, %3}, {%4, %5, %6, %7}, {%8, %9}, {%0, %1, %2, %3};"
                 : "+f"(sums[0]), "+f"(sums[1]), "+f"(sums[2]), "+f"(sums[3])
                 : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b0), "r"(b1));
}

// A whole warp loads four matrices of 8 x 8. Lane 8 i + r names row r of matrix i: 16 aligned bytes.
//   to[i]: of matrix i, row q, columns 2 t and the next
INLINE void load_matrices(unsigned (&to)[4], unsigned row) {
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(to[0]), "=r"(to[1]), "=r"(to[2]), "=r"(to[3])
                 : "r"(row)
                 : "memory");
}

//   to[i]: of matrix i, column q, rows 2 t and the next
INLINE void load_matrices_transposed(unsigned (&to)[4], unsigned row) {
    asm volatile("ldmatrix.sync.aligned.m8n8.x4.trans.shared.b16 {%0, %1, %2, %3}, [%4];"
                 : "=r"(to[0]), "=r"(to[1]), "=r"(to[2]), "=r"(to[3])
                 : "r"(row)
                 : "memory");
}

// Starts to write 16 aligned bytes of shared memory: `bytes` (0 to 16) from an aligned address, and then zeros.
INLINE void copy_async(unsigned to, const void* from, int bytes) {
    asm volatile("cp.async.cg.shared.global [%0], [%1], 16, %2;" : : "r"(to), "l"(from), "r"(bytes) : "memory");
}

// Makes one group of the copies that this thread has started since its last group.
INLINE void commit_copies() { asm volatile("cp.async.commit_group;" : : : "memory"); }

// Waits for all of this thread's groups but the newest `PENDING`. Other threads see the data only after a barrier.
template <int PENDING> INLINE void wait_for_copies() { asm volatile("cp.async.wait_group %0;" : : "n"(PENDING) : "memory"); }

// Two numbers as bf16 in one register, rounded to the nearest.
INLINE unsigned rounded_pair(float first, float second) {
    unsigned pair;
    asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(pair) : "f"(second), "f"(first));
    return pair;
}

#endif
