// The devices and errors of CUDA's runtime, and the part of the driver that torch calls.
#include <cuda.h>
#include <cxxabi.h>
#include <dlfcn.h>
#include <unistd.h>

#include <atomic>
#include <cstring>
#include <sstream>
#include <unordered_map>
#include <utility>
#include <vector>

#include "stand_in.h"

using namespace stand_in;

namespace {

constexpr int MAJOR = 8, MINOR = 6;
thread_local int chosen_device = 0;
thread_local cudaError_t last_error = cudaSuccess;
std::atomic<bool> has_context[MOST_DEVICES];
auto& kernel_names = *new std::unordered_map<const void*, const char*>;

// The list ends at its first entry that is no device.
std::vector<int> read_visible_devices() {
  std::vector<int> found;
  const char* list = getenv("CUDA_VISIBLE_DEVICES");
  if (!list) {
    for (int index = 0; index < devices_of_host(); index++) found.push_back(index);
    return found;
  }
  std::istringstream entries(list);
  for (int index; entries >> index && index >= 0 && index < devices_of_host(); entries.ignore()) {
    found.push_back(index);
  }
  return found;
}

// CUDA reads the variable only once, so a later change has no effect.
const std::vector<int>& visible() {
  static auto& devices = *new std::vector<int>(read_visible_devices());
  return devices;
}

bool exists(int device) { return device >= 0 && device < int(visible().size()); }

[[noreturn]] void refuse_kernel(const void* kernel) {
  const char* name = kernel_names.contains(kernel) ? kernel_names[kernel] : "without a name";
  const char* readable = abi::__cxa_demangle(name, nullptr, nullptr, nullptr);
  die("operators.py does not replace the kernel " +
      std::string(readable ? readable : name).substr(0, 500));
}

CUresult missing_in_driver() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

int stand_in::current_device() { return chosen_device; }
void stand_in::create_context() { has_context[chosen_device] = true; }
cudaError_t stand_in::fail(cudaError_t error) { return last_error = error; }

extern "C" {

cudaError_t cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }
cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetDeviceCount(int* devices) {
  *devices = visible().size();
  return *devices ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaGetDevice(int* device) {
  *device = chosen_device;
  return exists(0) ? cudaSuccess : fail(cudaErrorNoDevice);
}

cudaError_t cudaSetDevice(int device) {
  if (!exists(device)) return fail(cudaErrorInvalidDevice);
  chosen_device = device;
  create_context();
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (!exists(device)) return fail(cudaErrorInvalidDevice);
  *properties = {};
  strcpy(properties->name, DEVICE_NAME);
  properties->major = MAJOR;
  properties->minor = MINOR;
  properties->totalGlobalMem = bytes_of_device();
  properties->multiProcessorCount = 32;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = properties->maxThreadsPerMultiProcessor = 1024;
  properties->pciBusID = visible()[device] + 1;
  char host[256] = {};
  gethostname(host, sizeof host - 1);
  uint64_t uuid[] = {std::hash<std::string>()(host), uint64_t(visible()[device])};
  memcpy(&properties->uuid, uuid, sizeof uuid);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  *value = 0;
  if (attribute == cudaDevAttrComputeCapabilityMajor) *value = MAJOR;
  if (attribute == cudaDevAttrComputeCapabilityMinor) *value = MINOR;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int length, int device) {
  if (!exists(device)) return fail(cudaErrorInvalidDevice);
  snprintf(text, length, "0000:%02x:00.0", visible()[device] + 1);
  return cudaSuccess;
}

// As with consumer cards, a kernel cannot reach the memory of another device.
cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return cudaSuccess;
}

// The code that nvcc generates calls these. We only keep the kernels' names, for the message.

void** __cudaRegisterFatBinary(void* binary) { return static_cast<void**>(binary); }
void __cudaRegisterFatBinaryEnd(void**) {}
void __cudaUnregisterFatBinary(void**) {}
void __cudaRegisterVar(...) {}
void __cudaRegisterFunction(void**, const void* kernel, const char* name, ...) {
  kernel_names[kernel] = name;
}
int __cudaPushCallConfiguration(...) { return 0; }
int __cudaPopCallConfiguration(...) { return 0; }
cudaError_t __cudaGetKernel(void*, const void* kernel) { refuse_kernel(kernel); }
cudaError_t cudaLaunchKernel(const void* kernel, dim3, dim3, void**, size_t, cudaStream_t) {
  refuse_kernel(kernel);
}

// The driver

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** entry, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  // Torch looks up all of its functions at once, and calls few of them.
  *entry = dlsym(RTLD_DEFAULT, name);
  if (!*entry) *entry = reinterpret_cast<void*>(missing_in_driver);
  if (status) *status = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

CUresult cuGetErrorString(CUresult, const char** text) {
  *text = "not supported by the stand-in for CUDA";
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* device, int index) {
  *device = index;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  return CUresult(cudaDeviceGetAttribute(value, cudaDeviceAttr(attribute), device));
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = has_context[device];
  return CUDA_SUCCESS;
}

// Torch asks for this when it describes an error, to learn whether the driver keeps a log.
CUresult cuDriverGetVersion(int* version) {
  *version = 0;
  return CUDA_ERROR_NOT_SUPPORTED;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = reinterpret_cast<CUcontext>(&has_context[chosen_device]);
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext) { return CUDA_SUCCESS; }
}
