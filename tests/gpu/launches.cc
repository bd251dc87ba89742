// Loads files of kernels, and checks and enqueues their launches.

#include <dlfcn.h>
#include <link.h>

#include <cstring>
#include <set>

#include "kernels.h"

namespace standin {

static auto& modules = *new std::set<CUmodule>;
static auto& functions = *new std::set<CUfunction>;

// The C++ variables without a first value, from the table of symbols. In a kernel only `__shared__` makes such.
static std::vector<Span> shared_variables(const std::string& path, void* library) {
    link_map* map;
    dlinfo(library, RTLD_DI_LINKMAP, &map);
    std::string file = read_file(path);
    auto header = reinterpret_cast<const Elf64_Ehdr*>(file.data());
    auto sections = reinterpret_cast<const Elf64_Shdr*>(&file[header->e_shoff]);
    std::vector<Span> found;
    for (auto table = sections; table < sections + header->e_shnum; table++) {
        if (table->sh_type != SHT_SYMTAB) continue;
        auto symbols = reinterpret_cast<const Elf64_Sym*>(&file[table->sh_offset]);
        const char* names = &file[sections[table->sh_link].sh_offset];
        for (auto symbol = symbols; symbol < symbols + table->sh_size / sizeof *symbol; symbol++)
            if (symbol->st_shndx < header->e_shnum && sections[symbol->st_shndx].sh_type == SHT_NOBITS &&
                !strncmp(names + symbol->st_name, "_Z", 2))
                found.push_back({reinterpret_cast<char*>(map->l_addr + symbol->st_value), symbol->st_size});
    }
    return found;
}

static Fault run_grid(const Launch& launch, const std::vector<Span>& allocations) {
    Lock lock = lock_kernels();
    for (uint64_t index = 0, count = launch.block_count(); index < count; index++) {
        Fault fault = run_block(launch, launch.variant % 4 < 2 ? index : count - 1 - index);
        if (fault.error) return fault;
    }
    for (Span allocation : allocations)
        if (!are_guards_intact(allocation))
            return {CUDA_ERROR_ILLEGAL_ADDRESS, text("it has written outside of an allocation of %zu bytes", allocation.bytes)};
    return {};
}

// The memory that a launch is given.
struct Reach {
    // How far a kernel goes from a pointer is not known, so only the first byte counts for races.
    std::vector<Range> first_bytes;
    std::vector<Span> allocations;
    // From each pointer to the end of its allocation.
    uint64_t bytes = 0;

    void add(Call& call, const char* pointer, bool is_written) {
        if (call.error) return;
        Span allocation = allocation_of(call, {pointer, 0, false});
        if (call.error) return;
        size_t rest = allocation.start + allocation.bytes - pointer;
        first_bytes.push_back({pointer, rest > 0, is_written});
        allocations.push_back(allocation);
        bytes += rest;
    }
};

}  // namespace standin

using namespace standin;

EXPORT CUresult cuModuleLoadData(CUmodule* loaded, const void* bytes) {
    Call call("cuModuleLoadData");
    if (call.error) return call.error;
    Image image;
    if (!bytes || !parse_image(static_cast<const char*>(bytes), image))
        return call.refuse(CUDA_ERROR_INVALID_IMAGE, "NVRTC has not made this image, or it is damaged");
    if (image.architecture / 10 != architecture() / 10 || image.architecture > architecture())
        return call.refuse(CUDA_ERROR_NO_BINARY_FOR_GPU, text("the image is for sm_%d, but the GPU is sm_%d", image.architecture, architecture()));
    trace("load", image.name, call.gpu, nullptr, 0);
    stall(call);
    call.lock.unlock();
    std::string log, path = compiled(image, log);
    if (path.empty()) return call.refuse(CUDA_ERROR_INVALID_IMAGE, log);
    void* library = dlopen(path.c_str(), RTLD_NOW);
    if (!library) return call.refuse(CUDA_ERROR_INVALID_IMAGE, dlerror());
    auto module = static_cast<Module*>(dlsym(library, "standin_module"));
    connect(*module);
    catch_signals();
    *loaded = new CUmod_st{call.gpu, image.name, library, module, shared_variables(path, library)};
    call.lock.lock();
    modules.insert(*loaded);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuModuleGetFunction(CUfunction* function, CUmodule file, const char* name) {
    Call call("cuModuleGetFunction");
    if (call.error) return call.error;
    if (!modules.count(file) || file->gpu != call.gpu) return call.refuse(CUDA_ERROR_INVALID_HANDLE, "the module is not of this context");
    auto entry = static_cast<const Entry*>(dlsym(file->library, text("standin_kernel_%s", name).c_str()));
    if (!entry) return call.refuse(CUDA_ERROR_NOT_FOUND, file->name + " has no kernel " + name);
    functions.insert(*function = new CUfunc_st{file, name, entry, 0});
    return CUDA_SUCCESS;
}

EXPORT CUresult cuLaunchKernelEx(const CUlaunchConfig* config, CUfunction function, void** arguments, void** extra) {
    const auto [x, y, z, threads, threads_y, threads_z, shared_bytes, stream, attributes, attribute_count] = *config;
    Call call("cuLaunchKernelEx", stream);
    if (call.error) return call.error;
    if (!functions.count(function) || function->file->gpu != call.gpu)
        return call.refuse(CUDA_ERROR_INVALID_HANDLE, "the kernel is not of this context");
    call.name = "kernel " + function->name;
    if (!x || !y || !z || x > INT32_MAX || y > 65535 || z > 65535 || !threads || threads > 1024)
        return call.refuse(CUDA_ERROR_INVALID_VALUE, text("a GPU cannot run %u x %u x %u blocks of %u threads", x, y, z, threads));
    if (threads_y != 1 || threads_z != 1 || shared_bytes || extra)
        return call.refuse(CUDA_ERROR_NOT_SUPPORTED, "threads along y or z, dynamic shared memory and `extra` are not imitated");
    // A kernel that may overlap with the previous one still runs after it.
    for (unsigned index = 0; index < attribute_count; index++)
        if (attributes[index].id != CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION || architecture() < 90)
            return call.refuse(CUDA_ERROR_NOT_SUPPORTED, "the only attribute is programmatic stream serialization, which needs sm_90");

    const Entry& entry = *function->entry;
    if (threads > entry.most_threads)
        return call.refuse(CUDA_ERROR_INVALID_VALUE, text("it has %u threads, but __launch_bounds__ allows %u", threads, entry.most_threads));
    Launch launch{function, {x, y, z}, threads, std::vector<unsigned long long>(entry.count), function->launches++};
    Reach reach;
    for (unsigned index = 0; index < entry.count; index++) {
        auto [kind, bytes] = entry.parameters[index];
        memcpy(&launch.arguments[index], arguments[index], bytes);
        auto pointer = reinterpret_cast<const char*>(launch.arguments[index]);
        if (kind == Parameter::INTEGER || kind == Parameter::REAL || !pointer) continue;
        reach.add(call, pointer, kind == Parameter::WRITTEN);
        if (kind == Parameter::TABLE && !call.error)
            for (const char* address : addresses_in(pointer)) reach.add(call, address, false);
        if (call.error) return call.error;
    }

    Work work{"launch", function->name, reach.first_bytes, nullptr, reach.bytes};
    if (is_dry()) {
        std::vector<const char*> pointers;
        for (const Range& range : reach.first_bytes) pointers.push_back(static_cast<const char*>(range.address));
        Cost cost = sample(launch, std::move(pointers));
        work.bytes = cost.bytes;
        work.operations = cost.operations;
    } else {
        work.run = [launch = std::move(launch), allocations = std::move(reach.allocations)] {
            if (is_dry()) return;
            Fault fault = run_grid(launch, allocations);
            if (fault.error && !is_dry())
                fail(launch.function->file->gpu->number, fault.error, "kernel " + launch.function->name + ": " + fault.cause);
        };
    }
    return submit(call, std::move(work));
}
