// Memory of the GPUs: allocations, who uses them in which order, and copies.

#include <sanitizer/asan_interface.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <map>

#include "state.h"

namespace standin {

// As a float of any width this is NaN, and as an index -1.
constexpr int UNWRITTEN = 0xff;
// Guards are NaN too, but differ from a copy of unwritten memory.
constexpr uint32_t GUARD_WORD = 0x7fc57fc5;
constexpr size_t MIB = 1 << 20, PAGE = 4096;

struct Use {
    const char *start, *end;
    bool is_written;
    CUstream stream;
    uint64_t tick;
    std::string name;
};

struct Allocation {
    size_t bytes;
    CUstream stream;
    uint64_t tick;
    bool is_dry;
    // All that can still race with another.
    std::vector<Use> uses;
    // Uploaded words that are addresses of GPU memory, by their own address.
    std::map<const char*, const char*> addresses;
};

static auto& allocations = *new std::map<char*, Allocation, std::less<>>;
static auto& pinned = *new std::map<const char*, size_t>;
static std::atomic<bool> has_become_dry{false};

static long long dry_limit() {
    static const long long limit = setting("STANDIN_DRY_ABOVE_MIB", -1);
    return limit;
}

bool is_dry() { return has_become_dry || dry_limit() == 0; }

char* reserve(size_t bytes) {
    void* start = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (start == MAP_FAILED) {
        complain(text("%zu MiB of addresses cannot be reserved: raise `ulimit -v`", bytes / MIB));
        abort();
    }
    // They are used sparsely.
    madvise(start, bytes, MADV_NOHUGEPAGE);
    madvise(start, bytes, MADV_DONTDUMP);
    return static_cast<char*>(start);
}

// The addresses of all GPUs. Where the processor has protection keys, only the threads of streams can use them.
struct Arena {
    // A dry run uses no address twice.
    const size_t bytes = size_t{1} << (dry_limit() < 0 ? 37 : 43);
    char* const start = reserve(bytes);
    const int key = pkey_alloc(0, PKEY_DISABLE_ACCESS);
    size_t used = 0;

    Arena() {
        if (key >= 0) pkey_mprotect(start, bytes, PROT_READ | PROT_WRITE, key);
    }
};

static Arena& arena() {
    static Arena arena;
    return arena;
}

void allow_device_memory() {
    if (arena().key >= 0) pkey_set(arena().key, 0);
}

void forbid_device_memory() {
    if (arena().key >= 0) pkey_set(arena().key, PKEY_DISABLE_ACCESS);
}

bool is_device_address(const void* address) { return uintptr_t(address) - uintptr_t(arena().start) < arena().bytes; }

// Gives out the arena in blocks of a few sizes. A stream gets back what it has freed, but not at once: a stale
// pointer should find no allocation for a while.
class Pool {
    std::deque<std::pair<CUstream, Span>> quarantine;
    size_t quarantined_bytes = 0;
    std::map<std::pair<CUstream, size_t>, std::vector<char*>> spare;

    static size_t block_size(size_t bytes) {
        size_t step = 256;
        while (16 * step < bytes) step *= 2;
        return (bytes + 2 * GUARD + step - 1) / step * step;
    }

public:
    char* take(CUstream stream, size_t bytes) {
        size_t size = block_size(bytes);
        auto& blocks = spare[{stream, size}];
        if (blocks.empty() || is_dry()) {
            if (size > arena().bytes - arena().used) return nullptr;
            arena().used += size;
            return arena().start + arena().used - size + GUARD;
        }
        char* start = blocks.back();
        blocks.pop_back();
        return start;
    }

    void give(CUstream stream, Span freed) {
        quarantine.push_back({stream, freed});
        quarantined_bytes += freed.bytes;
        while (quarantine.size() > 64 || (quarantine.size() > 1 && quarantined_bytes > 4 * MIB)) {
            auto [owner, oldest] = quarantine.front();
            quarantine.pop_front();
            quarantined_bytes -= oldest.bytes;
            spare[{owner, block_size(oldest.bytes)}].push_back(oldest.start);
        }
    }
};

static auto& pool = *new Pool;

// Of a very large allocation only the ends: the workspace of cuBLAS would cost every process 8,000 page faults.
static void fill_with_nan(Span span) {
    if (span.bytes < 32 * MIB) {
        memset(span.start, UNWRITTEN, span.bytes);
    } else {
        memset(span.start, UNWRITTEN, PAGE);
        memset(span.start + span.bytes - PAGE, UNWRITTEN, PAGE);
    }
}

typedef uint32_t __attribute__((aligned(1), may_alias)) GuardWord;

static void prepare(Span span) {
    ASAN_UNPOISON_MEMORY_REGION(span.start - GUARD, span.bytes + 2 * GUARD);
    fill_with_nan(span);
    for (char* guard : {span.start - GUARD, span.start + span.bytes}) {
        for (size_t word = 0; word < GUARD / 4; word++) reinterpret_cast<GuardWord*>(guard)[word] = GUARD_WORD;
        ASAN_POISON_MEMORY_REGION(guard, GUARD);
    }
}

__attribute__((no_sanitize_address)) bool are_guards_intact(Span span) {
    auto before = reinterpret_cast<GuardWord*>(span.start - GUARD), after = reinterpret_cast<GuardWord*>(span.start + span.bytes);
    uint32_t changed = 0;
    for (size_t word = 0; word < GUARD / 4; word++) changed |= (before[word] ^ GUARD_WORD) | (after[word] ^ GUARD_WORD);
    return !changed;
}

// The allocation that has the address, or ends at it.
static auto find_allocation(const void* address) {
    auto found = allocations.upper_bound(static_cast<const char*>(address));
    if (found == allocations.begin()) return allocations.end();
    --found;
    return address <= found->first + found->second.bytes ? found : allocations.end();
}

Span allocation_of(Call& call, const Range& range) {
    auto found = find_allocation(range.address);
    if (found == allocations.end()) {
        call.error = is_device_address(range.address)
                         ? call.spoil(text("%p is freed, or outside of its allocation", range.address))
                         : call.refuse(CUDA_ERROR_INVALID_VALUE, text("%p is not memory of a GPU", range.address));
        return {};
    }
    auto& [start, allocation] = *found;
    size_t offset = static_cast<const char*>(range.address) - start;
    if (allocation.stream->gpu != call.gpu) {
        call.error = call.refuse(CUDA_ERROR_INVALID_VALUE, text("the memory is of GPU %d, but the context is of GPU %d",
                                                                allocation.stream->gpu->number, call.gpu->number));
    } else if (range.bytes > allocation.bytes - offset) {
        call.error = call.refuse(CUDA_ERROR_INVALID_VALUE, text("%zu bytes from byte %zu on leave an allocation of %zu bytes",
                                                                range.bytes, offset, allocation.bytes));
    }
    return {start, allocation.bytes};
}

CUresult use(Call& call, const Range& range) {
    if (!range.bytes) return CUDA_SUCCESS;
    Allocation& allocation = find_allocation(range.address)->second;
    const Clock& clock = call.stream ? call.stream->clock : host_clock();
    const char* waiter = call.stream ? "this stream" : "the host";
    if (clock.of(allocation.stream->id) < allocation.tick)
        return call.spoil(text("%s has not waited for the allocation of the memory", waiter));
    const char *start = static_cast<const char*>(range.address), *end = start + range.bytes;
    Use* same = nullptr;
    for (Use& earlier : allocation.uses) {
        if (earlier.end <= start || end <= earlier.start) continue;
        if ((earlier.is_written || range.is_written) && earlier.stream != call.stream && clock.of(earlier.stream->id) < earlier.tick)
            return call.spoil(text("a race: %s has not waited for %s, which %s the same memory", waiter,
                                   earlier.name.c_str(), earlier.is_written ? "writes" : "reads"));
        if (earlier.stream == call.stream && earlier.start == start && earlier.end == end && earlier.is_written == range.is_written)
            same = &earlier;
    }
    if (!call.stream) return CUDA_SUCCESS;
    Use now{start, end, range.is_written, call.stream, call.stream->enqueued + 1, call.name};
    if (same) {
        *same = std::move(now);
        return CUDA_SUCCESS;
    }
    // What the host has waited for can race with nothing.
    if (allocation.uses.size() % 64 == 63) {
        auto is_over = [](const Use& use) { return host_clock().of(use.stream->id) >= use.tick; };
        allocation.uses.erase(std::remove_if(allocation.uses.begin(), allocation.uses.end(), is_over), allocation.uses.end());
    }
    allocation.uses.push_back(std::move(now));
    return CUDA_SUCCESS;
}

std::vector<const char*> addresses_in(const void* table) {
    std::vector<const char*> found;
    for (auto [place, address] : find_allocation(table)->second.addresses)
        if (place >= table) found.push_back(address);
    return found;
}

static void note_addresses(char* to, const char* from, size_t bytes) {
    auto& addresses = find_allocation(to)->second.addresses;
    addresses.erase(addresses.lower_bound(to), addresses.lower_bound(to + bytes));
    for (size_t offset = 0; bytes <= MIB && offset + 8 <= bytes; offset += 8) {
        const char* word;
        memcpy(&word, from + offset, 8);
        if (is_device_address(word)) addresses[to + offset] = word;
    }
}

static char* pointer(CUdeviceptr address) { return reinterpret_cast<char*>(address); }

// Whether the range lies in one piece of pinned memory. A real driver rejects a copy across two.
static bool is_pinned(const char* start, size_t bytes) {
    auto piece = pinned.upper_bound(start);
    return piece != pinned.begin() && (--piece, start + bytes <= piece->first + piece->second);
}

static CUresult check_host_pointer(Call& call, const void* address) {
    if (call.error || (address && !is_device_address(address))) return call.error;
    return call.refuse(CUDA_ERROR_INVALID_VALUE, text("%p is not memory of the host", address));
}

}  // namespace standin

using namespace standin;

EXPORT CUresult cuMemGetInfo_v2(size_t* free, size_t* total) {
    Call call("cuMemGetInfo");
    if (call.error) return call.error;
    *total = total_bytes();
    *free = *total - call.gpu->live_bytes;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemAllocAsync(CUdeviceptr* address, size_t bytes, CUstream stream) {
    Call call("cuMemAllocAsync", stream);
    if (call.error) return call.error;
    if (!bytes) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the size is 0");
    if (bytes > total_bytes() - call.gpu->live_bytes) return CUDA_ERROR_OUT_OF_MEMORY;
    if (dry_limit() > 0 && call.gpu->live_bytes + bytes > dry_limit() * MIB) has_become_dry = true;
    Span span{pool.take(stream, bytes), bytes};
    if (!span.start) return CUDA_ERROR_OUT_OF_MEMORY;
    push(stream, [span] {
        if (!is_dry()) prepare(span);
    });
    allocations[span.start] = {bytes, stream, stream->enqueued, is_dry(), {}, {}};
    call.gpu->live_bytes += bytes;
    trace("allocate", "-", call.gpu, stream, bytes);
    *address = reinterpret_cast<CUdeviceptr>(span.start);
    return CUDA_SUCCESS;
}

// Its refusals spoil the GPU, because a destructor cannot report them.
EXPORT CUresult cuMemFreeAsync(CUdeviceptr address, CUstream stream) {
    Call call("cuMemFreeAsync", stream);
    if (call.error) return call.error;
    auto found = allocations.find(pointer(address));
    if (found == allocations.end()) return call.spoil("the memory is freed already, or is not the start of an allocation");
    const Allocation& allocation = found->second;
    if (allocation.stream->gpu != call.gpu) return call.spoil("the memory is of another GPU");
    if (stream->clock.of(allocation.stream->id) < allocation.tick)
        return call.spoil("this stream has not waited for the allocation of the memory");
    for (const Use& use : allocation.uses)
        if (stream->clock.of(use.stream->id) < use.tick)
            return call.spoil("this stream has not waited for " + use.name + ", which uses the memory");
    Span span{found->first, allocation.bytes};
    if (allocation.is_dry) {
        uintptr_t first = (address + PAGE - 1) / PAGE * PAGE, end = (address + span.bytes) / PAGE * PAGE;
        if (first < end) madvise(pointer(first), end - first, MADV_DONTNEED);
    } else {
        push(stream, [span, gpu = call.gpu->number] {
            if (is_dry()) return;
            if (!are_guards_intact(span))
                fail(gpu, CUDA_ERROR_ILLEGAL_ADDRESS, text("something has written outside of an allocation of %zu bytes", span.bytes));
            ASAN_POISON_MEMORY_REGION(span.start, span.bytes);
        });
        pool.give(stream, span);
    }
    allocations.erase(found);
    call.gpu->live_bytes -= span.bytes;
    trace("free", "-", call.gpu, stream, span.bytes);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostAlloc(void** address, size_t bytes, unsigned flags) {
    Call call("cuMemHostAlloc");
    if (call.error) return call.error;
    if (flags || !bytes) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the flags must be 0, and the size must not");
    *address = reserve(bytes);
    pinned[static_cast<char*>(*address)] = bytes;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostRegister_v2(void* address, size_t bytes, unsigned flags) {
    Call call("cuMemHostRegister");
    if (CUresult error = check_host_pointer(call, address)) return error;
    if (flags || !bytes) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the flags must be 0, and the size must not");
    if (setting("STANDIN_NO_REGISTERING", 0)) return CUDA_ERROR_NOT_SUPPORTED;
    auto start = static_cast<const char*>(address);
    auto next = pinned.lower_bound(start);
    if (is_pinned(start, 1) || (next != pinned.end() && next->first < start + bytes))
        return call.refuse(CUDA_ERROR_INVALID_VALUE, "a part of the memory is pinned already");
    pinned[start] = bytes;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostUnregister(void* address) {
    Call call("cuMemHostUnregister");
    // The caller unmaps the memory even if the GPU has failed.
    bool was_pinned = pinned.erase(static_cast<const char*>(address));
    if (call.error) return call.error;
    if (!was_pinned) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the address is not the start of pinned memory");
    stall(call);
    return CUDA_SUCCESS;
}

// The host sees the bytes only when the stream gets there.
EXPORT CUresult cuMemcpyDtoHAsync_v2(void* to, CUdeviceptr address, size_t bytes, CUstream stream) {
    Call call("cuMemcpyDtoHAsync", stream);
    if (CUresult error = check_host_pointer(call, to)) return error;
    if (!is_pinned(static_cast<char*>(to), bytes))
        return call.refuse(CUDA_ERROR_INVALID_VALUE, "the target is not inside of pinned memory");
    auto run = [=] { is_dry() ? memset(to, 0x3f, bytes) : memcpy(to, pointer(address), bytes); };
    return submit(call, {"download", "-", {{pointer(address), bytes, false}}, run});
}

// Pinned memory is read when the stream gets there. The driver may wait before it copies any other, so that is refused.
EXPORT CUresult cuMemcpyHtoDAsync_v2(CUdeviceptr address, const void* source, size_t bytes, CUstream stream) {
    Call call("cuMemcpyHtoDAsync", stream);
    if (CUresult error = check_host_pointer(call, source)) return error;
    if (!bytes) return CUDA_SUCCESS;
    char* to = pointer(address);
    auto from = static_cast<const char*>(source);
    if (!is_pinned(from, bytes)) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the source is not inside of pinned memory");
    auto run = [=] {
        if (!is_dry()) memcpy(to, from, bytes);
    };
    if (CUresult error = submit(call, {"upload", "-", {{to, bytes, true}}, run})) return error;
    note_addresses(to, from, bytes);
    // The blocks that a dry run samples need their tables and indices.
    if (is_dry() && bytes <= MIB) {
        allow_device_memory();
        memcpy(to, from, bytes);
        forbid_device_memory();
    }
    return CUDA_SUCCESS;
}

// It runs on the default stream, which does not wait for non-blocking ones.
EXPORT CUresult cuMemcpyDtoH_v2(void* to, CUdeviceptr address, size_t bytes) {
    Call call("cuMemcpyDtoH");
    if (CUresult error = check_host_pointer(call, to)) return error;
    if (!bytes) return CUDA_SUCCESS;
    Range from{pointer(address), bytes, false};
    allocation_of(call, from);
    if (call.error) return call.error;
    if (CUresult error = use(call, from)) return error;
    trace("download", "-", call.gpu, nullptr, bytes);
    allow_device_memory();
    is_dry() ? memset(to, 0x3f, bytes) : memcpy(to, from.address, bytes);
    forbid_device_memory();
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemcpyDtoDAsync_v2(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
    Call call("cuMemcpyDtoDAsync", stream);
    if (call.error) return call.error;
    if (to < from + bytes && from < to + bytes) return call.refuse(CUDA_ERROR_INVALID_VALUE, "the source and the target overlap");
    auto run = [=] {
        if (!is_dry()) memcpy(pointer(to), pointer(from), bytes);
    };
    return submit(call, {"copy", "-", {{pointer(from), bytes, false}, {pointer(to), bytes, true}}, run});
}

EXPORT CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t bytes, CUstream stream) {
    Call call("cuMemsetD8Async", stream);
    auto run = [=] {
        if (!is_dry()) memset(pointer(to), value, bytes);
    };
    return submit(call, {"memset", "-", {{pointer(to), bytes, true}}, run});
}
