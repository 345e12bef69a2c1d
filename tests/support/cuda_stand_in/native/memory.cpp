// Device memory, pinned memory and copies. A device's allocation is a file in memory, which
// another process can map through /proc, and which vanishes with its last user.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstring>
#include <map>
#include <mutex>
#include <optional>
#include <vector>

#include "stand_in.h"

using namespace stand_in;

namespace {

struct Region {
  size_t bytes;
  int place;
  int file = -1;  // Only device memory of this process has one.
};

struct Loan {
  pid_t owner;
  int file;
  size_t bytes;
};

std::mutex mutex;
auto& regions = *new std::map<uintptr_t, Region, std::greater<>>;

void remember(void* start, Region region) {
  create_context();
  std::lock_guard lock(mutex);
  regions[uintptr_t(start)] = region;
}

std::optional<Region> forget(void* start) {
  std::lock_guard lock(mutex);
  auto node = regions.extract(uintptr_t(start));
  return node ? std::optional(node.mapped()) : std::nullopt;
}

Region region_around(const void* address) {
  std::lock_guard lock(mutex);
  auto below = regions.lower_bound(uintptr_t(address));
  bool is_inside = below != regions.end() && uintptr_t(address) - below->first < below->second.bytes;
  return is_inside ? below->second : Region{0, PAGEABLE};
}

size_t free_bytes() {
  std::lock_guard lock(mutex);
  size_t left = bytes_of_device();
  for (auto& [start, region] : regions) {
    if (region.place == current_device() && region.file >= 0) left -= std::min(left, region.bytes);
  }
  return left;
}

void* map(size_t bytes, int file) {
  int flags = file < 0 ? MAP_PRIVATE | MAP_ANONYMOUS : MAP_SHARED;
  void* start = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, flags, file, 0);
  if (start == MAP_FAILED) die(std::string("mmap has failed: ") + strerror(errno));
  return start;
}

cudaError_t unmap(void* start) {
  if (!start) return cudaSuccess;
  cudaDeviceSynchronize();
  auto region = forget(start);
  if (!region) return fail(cudaErrorInvalidValue);
  munmap(start, region->bytes);
  if (region->file >= 0) close(region->file);
  return cudaSuccess;
}

void submit(cudaStream_t stream, Job job) { may_run_now(stream) ? job() : enqueue(stream, job); }

}  // namespace

int stand_in::place_of(const void* address) { return region_around(address).place; }

extern "C" {

cudaError_t cudaMalloc(void** start, size_t bytes) {
  *start = nullptr;
  if (!bytes) return cudaSuccess;
  if (bytes > free_bytes()) return fail(cudaErrorMemoryAllocation);
  int file = memfd_create("stand-in for CUDA", MFD_CLOEXEC);
  if (file < 0 || ftruncate(file, bytes)) die(std::string("no file in memory: ") + strerror(errno));
  // These bytes are a NaN in torch's usual formats, so a program cannot rely on zeros.
  *start = memset(map(bytes, file), 0xff, bytes);
  remember(*start, {bytes, current_device(), file});
  return cudaSuccess;
}

cudaError_t cudaFree(void* start) { return unmap(start); }

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  create_context();
  *available = free_bytes();
  *total = bytes_of_device();
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  int place = place_of(address);
  *attributes = {.type = cudaMemoryTypeDevice, .device = place};
  if (place == PINNED) attributes->type = cudaMemoryTypeHost;
  if (place == PAGEABLE) attributes->type = cudaMemoryTypeUnregistered;
  return cudaSuccess;
}

// Pinned memory

cudaError_t cudaMallocHost(void** start, size_t bytes) {
  *start = bytes ? map(bytes, -1) : nullptr;
  if (bytes) remember(*start, {bytes, PINNED});
  return cudaSuccess;
}

cudaError_t cudaHostAlloc(void** start, size_t bytes, unsigned) { return cudaMallocHost(start, bytes); }
cudaError_t cudaFreeHost(void* start) { return unmap(start); }

cudaError_t cudaHostRegister(void* start, size_t bytes, unsigned) {
  if (place_of(start) != PAGEABLE) return fail(cudaErrorHostMemoryAlreadyRegistered);
  remember(start, {bytes, PINNED});
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* start) {
  return forget(start) ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

// Memory of other processes

cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* start) {
  Region region = region_around(start);
  if (region.file < 0) return fail(cudaErrorInvalidValue);
  Loan loan = {getpid(), region.file, region.bytes};
  *handle = {};
  memcpy(handle, &loan, sizeof loan);
  return cudaSuccess;
}

cudaError_t cudaIpcOpenMemHandle(void** start, cudaIpcMemHandle_t handle, unsigned) {
  Loan loan;
  memcpy(&loan, &handle, sizeof loan);
  if (loan.owner == getpid()) return fail(cudaErrorDeviceUninitialized);
  auto path = "/proc/" + std::to_string(loan.owner) + "/fd/" + std::to_string(loan.file);
  int file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) return fail(cudaErrorInvalidResourceHandle);
  *start = map(loan.bytes, file);
  close(file);
  remember(*start, {loan.bytes, current_device()});
  return cudaSuccess;
}

cudaError_t cudaIpcCloseMemHandle(void* start) { return unmap(start); }

// Copies

cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  count(COPIES);
  // CUDA has finished with pageable memory when this call returns.
  if (place_of(target) == PAGEABLE) {
    drain(stream);
    memmove(target, source, bytes);
  } else if (place_of(source) == PAGEABLE) {
    std::string staged(static_cast<const char*>(source), bytes);
    submit(stream, [=, staged = std::move(staged)] { memcpy(target, staged.data(), bytes); });
  } else {
    submit(stream, [=] { memmove(target, source, bytes); });
  }
  return cudaSuccess;
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  cudaMemcpyAsync(target, source, bytes, kind, nullptr);
  return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemcpyPeerAsync(void* target, int, const void* source, int, size_t bytes,
                                cudaStream_t stream) {
  return cudaMemcpyAsync(target, source, bytes, cudaMemcpyDeviceToDevice, stream);
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  count(KERNELS);
  submit(stream, [=] { memset(target, value, bytes); });
  return cudaSuccess;
}

cudaError_t cudaMemset(void* target, int value, size_t bytes) {
  return cudaMemsetAsync(target, value, bytes, nullptr);
}
}
