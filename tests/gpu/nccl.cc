// The stand-in for NCCL, as strict as the real one at its worst. Ranks are processes or threads of one host.
//
// A call is in its stream only when ncclCommGetAsyncError has said so, and the first one between two ranks only when both
// have made it. It then blocks the stream until its peers are there, or until an abort. Where the real one would hang or
// give wrong numbers because the ranks' calls differ, this one reports an error that names both calls.

#include <fcntl.h>
#include <sys/random.h>

#include <chrono>

#include "nccl_exchange.h"

using namespace exchange;
using standin::text;
using Clock = std::chrono::steady_clock;

namespace {

// What an ncclUniqueId holds: where the other ranks find the file.
struct Id {
    uint64_t communicator;
    int process, file;
};

struct Launch : Call {
    cudaStream_t stream;
    std::thread::id thread = std::this_thread::get_id();
    Clock::time_point looked = Clock::now();
    std::vector<standin::Range> ranges;
    // For the trace: the function, and the bytes that this rank contributes.
    std::string function;
    size_t bytes = 0;
    // For a collective: the bytes that each rank of a ring would send to the next.
    size_t ring_bytes = 0;
    // Runs after the transfers.
    std::function<void()> finish = [] {};
};

thread_local std::shared_ptr<Rank> this_rank = std::make_shared<Rank>();
// The calls since ncclGroupStart.
thread_local int depth = 0;
thread_local ncclResult_t group_error = ncclSuccess;
thread_local std::shared_ptr<Launch> grouped;
thread_local ncclComm_t grouped_on;

uint64_t unique_number() {
    uint64_t number = 0;
    if (getrandom(&number, sizeof number, 0) != sizeof number) abort();
    return number | 1;
}

Shared* map(int file) {
    void* start = mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    return start == MAP_FAILED ? nullptr : static_cast<Shared*>(start);
}

ncclResult_t refuse(ncclResult_t code, const std::string& cause) {
    standin::complain(cause);
    return code;
}

}  // namespace

// It is never freed, so that a call after the abort is noticed.
struct ncclComm {
    std::shared_ptr<Communicator> comm = std::make_shared<Communicator>();
    std::atomic<int> users{0};
    bool has_formed = false;
    // Rank 0 keeps it open until all ranks have it.
    int file = -1;
    std::shared_ptr<Launch> waiting;
    cudaStream_t stream = nullptr;
};

namespace {

// The real one would crash only sometimes.
struct Use {
    ncclComm_t handle;
    Use(ncclComm_t handle, const char* function) : handle(handle) {
        if (handle && handle->users++ == 0 && handle->comm) return;
        standin::complain(text("%s on a communicator that is null, aborted or in a call of another thread", function));
        abort();
    }
    ~Use() { handle->users--; }
};

void close_file(ncclComm_t handle) {
    if (handle->file >= 0) close(handle->file);
    handle->file = -1;
}

void form(ncclComm_t handle) {
    Communicator& comm = *handle->comm;
    // Without the file, rank 0 is gone.
    for (int peer = 0; peer < comm.ranks; peer++)
        if (!comm.shared || !comm.shared->members[peer].gpu) return;
    for (int a = 0; a < comm.ranks; a++)
        for (int b = 0; b < a; b++)
            if (comm.shared->members[a].gpu == comm.shared->members[b].gpu && !standin::setting("NCCL_MULTI_RANK_GPU_ENABLE", 0))
                comm.fail(ncclInvalidUsage, text("ranks %d and %d of NCCL have the same GPU", b, a));
    close_file(handle);
    handle->has_formed = true;
}

int host_of(const Communicator& comm, int rank) {
    static const int gpus_per_host = standin::setting("STANDIN_GPUS_PER_HOST", 0);
    return gpus_per_host > 0 ? (comm.shared->members[rank].gpu - 1) / gpus_per_host : 0;
}

// The rank after this one, in a ring that visits the hosts in turn.
int next_in_ring(const Communicator& comm) {
    std::vector<int> ring;
    for (int rank = 0; rank < comm.ranks; rank++) ring.push_back(rank);
    std::stable_sort(ring.begin(), ring.end(), [&](int a, int b) { return host_of(comm, a) < host_of(comm, b); });

    int position = std::find(ring.begin(), ring.end(), comm.rank) - ring.begin();
    return ring[(position + 1) % comm.ranks];
}

// Counts what the real NCCL would send. The mock's own collectives go directly to every rank.
void count_traffic(const Launch& launch, standin::Work& work) {
    const Communicator& comm = *launch.comm;
    auto count = [&](int peer, size_t bytes) {
        if (host_of(comm, peer) != host_of(comm, comm.rank)) work.between_hosts += bytes;
        else if (peer != comm.rank) work.inside_hosts += bytes;
    };

    if (launch.is_collective) return count(next_in_ring(comm), launch.ring_bytes);
    for (auto& transfer : launch.transfers)
        if (transfer.is_send) count(transfer.peer, transfer.bytes);
}

void enqueue(ncclComm_t handle) {
    std::shared_ptr<Launch> launch = handle->waiting;
    Communicator& comm = *handle->comm;
    if (!launch->connect()) {
        if (Clock::now() - launch->looked < std::chrono::milliseconds(50) || comm.owner->in_streams > 0) return;
        launch->looked = Clock::now();
        return launch->look_for_deadlock(false);
    }
    handle->waiting = nullptr;
    handle->stream = launch->stream;
    comm.owner->in_streams++;
    auto run = [launch] {
        if (standin::is_dry())
            for (auto& transfer : launch->transfers) transfer.bytes = 0;
        launch->run();
        if (!standin::is_dry()) launch->finish();
        launch->comm->owner->in_streams--;
    };
    standin::Work work{"exchange", launch->function, launch->ranges, run, launch->bytes};
    count_traffic(*launch, work);
    if (standin::enqueue(launch->stream, std::move(work)) != CUDA_SUCCESS)
        comm.fail(ncclUnhandledCudaError, "the driver has refused " + launch->name);
}

// Checks what all operations have in common, and lets `add` add one to the group of calls.
ncclResult_t operation(const char* function, size_t count, ncclDataType_t type, int peer, ncclComm_t handle, cudaStream_t stream,
                       const std::function<const char*(Launch&, size_t, std::string)>& add) {
    ncclGroupStart();
    auto checked = [&]() -> ncclResult_t {
        Use use(handle, function);
        Communicator& comm = *handle->comm;
        bool is_collective = peer == INT_MIN;
        auto refused = [&](const char* why) { return comm.fail(ncclInvalidArgument, text("%s: %s", function, why)); };
        if (comm.error != ncclSuccess) return comm.error;
        if (!handle->has_formed || handle->waiting) return refused("the call before it is still in progress");
        if (type != ncclUint8 && type != ncclFloat32) return refused("the stand-in does not have this type");
        if (!is_collective && (peer < 0 || peer >= comm.ranks)) return refused("there is no such peer");
        if (standin::gpu_of(stream) != comm.gpu) return refused("the stream is not of the communicator's GPU");
        if (grouped && (is_collective || grouped->is_collective || grouped_on != handle || grouped->stream != stream))
            return refused("the stand-in groups only sends and receives, of one communicator and stream");
        if (!grouped) {
            grouped = std::make_shared<Launch>();
            static_cast<Call&>(*grouped) = {handle->comm, unique_number(), is_collective, "", {}};
            grouped->stream = stream, grouped->function = function, grouped_on = handle;
        }
        if (grouped->function != function) grouped->function = "ncclSendRecv";
        std::string what = text("%zu %s", count, type == ncclUint8 ? "bytes" : "floats"), call = function + (" of " + what);
        grouped->name += (grouped->name.empty() ? "" : ", ") + call;
        if (!is_collective) grouped->name += text(" with rank %d", peer);
        const char* why = add(*grouped, type == ncclUint8 ? count : 4 * count, is_collective ? call : what);
        if (why) return refused(why);
        if (standin::check(stream, function, grouped->ranges) != CUDA_SUCCESS) return refused("the driver refuses its memory or stream");
        return ncclSuccess;
    };
    ncclResult_t code = checked();
    if (code != ncclSuccess) group_error = code;
    ncclResult_t ended = ncclGroupEnd();
    return code != ncclSuccess ? code : ended;
}

// Sends `bytes` to every rank, and receives those of all ranks one after another.
void to_and_from_all(Launch& launch, const void* from, void* to, size_t bytes, const std::string& what) {
    launch.bytes = bytes;
    for (int peer = 0; peer < launch.comm->ranks; peer++) {
        launch.transfers.push_back({true, peer, (char*)from, bytes, what});
        launch.transfers.push_back({false, peer, (char*)to + peer * bytes, bytes, what});
    }
}

bool overlap(const void* a, size_t a_bytes, const void* b, size_t b_bytes) {
    return (uintptr_t)a < (uintptr_t)b + b_bytes && (uintptr_t)b < (uintptr_t)a + a_bytes;
}

const char* add_transfer(Launch& launch, Transfer transfer) {
    for (auto& other : launch.transfers)
        if (!(other.is_send && transfer.is_send) && overlap(other.address, other.bytes, transfer.address, transfer.bytes))
            return "another call of its group uses the same memory";
    launch.ranges.push_back({transfer.address, transfer.bytes, !transfer.is_send});
    if (transfer.is_send) launch.bytes += transfer.bytes;
    launch.transfers.push_back(transfer);
    return nullptr;
}

}  // namespace

EXPORT ncclResult_t ncclGetVersion(int* version) {
    *version = standin::setting("STANDIN_NCCL_VERSION", 23007);
    return ncclSuccess;
}

EXPORT const char* ncclGetErrorString(ncclResult_t code) {
    switch (code) {
        case ncclUnhandledCudaError: return "unhandled cuda error";
        case ncclSystemError: return "unhandled system error";
        case ncclInvalidArgument: return "invalid argument";
        case ncclInvalidUsage: return "invalid usage";
        default: return "no error";
    }
}

EXPORT const char* ncclGetLastError(ncclComm_t handle) {
    if (!handle) return "";
    Use use(handle, __func__);
    return handle->comm->error == ncclSuccess ? "" : handle->comm->cause.c_str();
}

EXPORT ncclResult_t ncclGetUniqueId(ncclUniqueId* unique) {
    Id id{unique_number(), getpid(), memfd_create("nccl", MFD_CLOEXEC)};
    if (id.file < 0 || ftruncate(id.file, sizeof(Shared)) || pwrite(id.file, &id.communicator, 8, 0) != 8)
        return refuse(ncclSystemError, text("ncclGetUniqueId: %s", strerror(errno)));
    *unique = {};
    memcpy(unique, &id, sizeof id);
    return ncclSuccess;
}

EXPORT ncclResult_t ncclCommInitRankConfig(ncclComm_t* made, int ranks, ncclUniqueId unique, int rank, ncclConfig_t* config) {
    *made = nullptr;
    if (!config || config->magic != NCCL_API_MAGIC || config->size < offsetof(ncclConfig_t, commName) || config->blocking != 0)
        return refuse(ncclInvalidArgument, "ncclCommInitRankConfig: expected the configuration of a non-blocking communicator");
    if (rank < 0 || rank >= ranks || ranks > MOST_RANKS)
        return refuse(ncclInvalidArgument, text("ncclCommInitRankConfig: rank %d of %d; at most %d", rank, ranks, MOST_RANKS));
    if (standin::current_gpu() < 0) return refuse(ncclUnhandledCudaError, "ncclCommInitRankConfig: the thread has no context");
    ncclComm_t handle = *made = new ncclComm;
    Communicator& comm = *handle->comm;
    comm.rank = rank, comm.ranks = ranks, comm.gpu = standin::current_gpu(), comm.owner = this_rank;
    Id id;
    memcpy(&id, &unique, sizeof id);
    // If rank 0 has given up, its number may by now be that of another file.
    std::string path = text("/proc/%d/fd/%d", id.process, id.file);
    char target[32] = {};
    bool is_ours = readlink(path.c_str(), target, sizeof target - 1) > 0 && !strncmp(target, "/memfd:nccl", 11);
    int file = is_ours ? open(path.c_str(), O_RDWR | O_CLOEXEC) : -1;
    uint64_t number = 0;
    if (file >= 0 && pread(file, &number, 8, 0) == 8 && number == id.communicator) comm.shared = map(file);
    if (file >= 0) close(file);
    if (!comm.shared) return ncclInProgress;
    if (rank == 0 && id.process == getpid()) handle->file = id.file;
    int others = comm.shared->ranks.exchange(ranks);
    if ((others && others != ranks) || comm.shared->members[rank].gpu.exchange(comm.gpu + 1))
        return comm.fail(ncclInvalidUsage, text("ncclCommInitRankConfig: rank %d of %d does not fit the others", rank, ranks));
    std::lock_guard lock(this_rank->mutex);
    this_rank->communicators.push_back(&comm);
    return ncclInProgress;
}

EXPORT ncclResult_t ncclCommGetAsyncError(ncclComm_t handle, ncclResult_t* state) {
    Use use(handle, __func__);
    if (!handle->has_formed) form(handle);
    // As late as possible: whoever does not ask finds nothing in the stream.
    if (handle->waiting && handle->waiting->thread == std::this_thread::get_id()) enqueue(handle);
    *state = handle->comm->error;
    if (*state == ncclSuccess && (!handle->has_formed || handle->waiting)) *state = ncclInProgress;
    return ncclSuccess;
}

EXPORT ncclResult_t ncclCommAbort(ncclComm_t handle) {
    if (!handle) return ncclSuccess;
    Use use(handle, __func__);
    std::shared_ptr<Communicator> comm = std::move(handle->comm);
    comm->is_aborted = true;
    if (comm->shared) comm->ring(comm->rank);
    // Also for the calls of other communicators, as when the real one frees its memory.
    if (handle->stream) standin::drain(handle->stream);
    handle->waiting = nullptr;
    close_file(handle);
    std::lock_guard lock(comm->owner->mutex);
    auto& all = comm->owner->communicators;
    all.erase(std::remove(all.begin(), all.end(), comm.get()), all.end());
    return ncclSuccess;
}

EXPORT ncclResult_t ncclGroupStart() {
    depth++;
    return ncclSuccess;
}

EXPORT ncclResult_t ncclGroupEnd() {
    if (depth == 0) return refuse(ncclInvalidUsage, "ncclGroupEnd without ncclGroupStart");
    if (--depth > 0) return ncclSuccess;
    std::shared_ptr<Launch> launch = std::move(grouped);
    ncclResult_t error = group_error;
    group_error = ncclSuccess;
    if (error != ncclSuccess || !launch) return error;
    Use use(grouped_on, __func__);
    int unmatched = 0;
    for (auto& transfer : launch->transfers)
        if (transfer.peer == launch->comm->rank) unmatched += transfer.is_send ? 1 : -1;
    if (unmatched) return launch->comm->fail(ncclInvalidUsage, "a rank's sends to itself do not match its receives in " + launch->name);
    launch->connect();
    grouped_on->waiting = launch;
    return ncclInProgress;
}

EXPORT ncclResult_t ncclAllReduce(const void* from, void* to, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t handle,
                                  cudaStream_t stream) {
    return operation(__func__, count, type, INT_MIN, handle, stream, [=](Launch& launch, size_t bytes, std::string what) -> const char* {
        if (type != ncclFloat32 || op != ncclSum) return "the stand-in only adds floats";
        if (((uintptr_t)from | (uintptr_t)to) % sizeof(float)) return "a buffer is misaligned";
        if (from != to && overlap(from, bytes, to, bytes)) return "its buffers overlap";
        int ranks = launch.comm->ranks;
        std::shared_ptr<float[]> all(new float[ranks * count]);
        to_and_from_all(launch, from, all.get(), bytes, what);
        launch.ranges = {{from, bytes, false}, {to, bytes, true}};
        launch.ring_bytes = 2 * (ranks - 1) * bytes / ranks;
        // Around a ring, from a rank that depends on the element.
        launch.finish = [=] {
            for (size_t i = 0; i < count; i++) {
                size_t first = i * ranks / count;
                float sum = all[first * count + i];
                for (int next = 1; next < ranks; next++) sum += all[(first + next) % ranks * count + i];
                static_cast<float*>(to)[i] = sum;
            }
        };
        return nullptr;
    });
}

EXPORT ncclResult_t ncclReduceScatter(const void* from, void* to, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t handle,
                                      cudaStream_t stream) {
    return operation(__func__, count, type, INT_MIN, handle, stream, [=](Launch& launch, size_t bytes, std::string what) -> const char* {
        int rank = launch.comm->rank;
        int ranks = launch.comm->ranks;
        if (type != ncclFloat32 || op != ncclSum) return "the stand-in only adds floats";
        if (((uintptr_t)from | (uintptr_t)to) % sizeof(float)) return "a buffer is misaligned";
        if (to != (char*)from + rank * bytes && overlap(from, ranks * bytes, to, bytes)) return "its buffers overlap";

        std::shared_ptr<float[]> shards(new float[ranks * count]);
        for (int peer = 0; peer < ranks; peer++) {
            launch.transfers.push_back({true, peer, (char*)from + peer * bytes, bytes, what});
            launch.transfers.push_back({false, peer, (char*)shards.get() + peer * bytes, bytes, what});
        }
        launch.ranges = {{from, ranks * bytes, false}, {to, bytes, true}};
        launch.bytes = ranks * bytes;
        launch.ring_bytes = (ranks - 1) * bytes;

        // Around a ring that ends at this rank.
        launch.finish = [=] {
            for (size_t i = 0; i < count; i++) {
                float sum = shards[(rank + 1) % ranks * count + i];
                for (int next = 2; next <= ranks; next++) sum += shards[(rank + next) % ranks * count + i];
                static_cast<float*>(to)[i] = sum;
            }
        };
        return nullptr;
    });
}

EXPORT ncclResult_t ncclAllGather(const void* from, void* to, size_t count, ncclDataType_t type, ncclComm_t handle, cudaStream_t stream) {
    return operation(__func__, count, type, INT_MIN, handle, stream, [=](Launch& launch, size_t bytes, std::string what) -> const char* {
        size_t all = launch.comm->ranks * bytes;
        if (from != (char*)to + launch.comm->rank * bytes && overlap(from, bytes, to, all)) return "its buffers overlap";
        to_and_from_all(launch, from, to, bytes, what);
        launch.ranges = {{from, bytes, false}, {to, all, true}};
        launch.ring_bytes = all - bytes;
        return nullptr;
    });
}

EXPORT ncclResult_t ncclSend(const void* from, size_t count, ncclDataType_t type, int peer, ncclComm_t handle, cudaStream_t stream) {
    return operation(__func__, count, type, peer, handle, stream, [=](Launch& launch, size_t bytes, std::string what) {
        return add_transfer(launch, {true, peer, (char*)from, bytes, what});
    });
}

EXPORT ncclResult_t ncclRecv(void* to, size_t count, ncclDataType_t type, int peer, ncclComm_t handle, cudaStream_t stream) {
    return operation(__func__, count, type, peer, handle, stream, [=](Launch& launch, size_t bytes, std::string what) {
        return add_transfer(launch, {false, peer, (char*)to, bytes, what});
    });
}
