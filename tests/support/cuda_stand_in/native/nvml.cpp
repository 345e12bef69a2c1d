// NVML, through which torch and launchers learn about the devices without starting CUDA.
#include <cstdint>

#include "stand_in.h"

using namespace stand_in;

// Torch's wheels do not bring nvml.h.
enum Status { SUCCESS = 0, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3 };
using Handle = uintptr_t;
struct Memory {
  unsigned long long total, free, used;
};

extern "C" {

Status nvmlInit() { return SUCCESS; }
Status nvmlInit_v2() { return SUCCESS; }
Status nvmlInitWithFlags(unsigned) { return SUCCESS; }
Status nvmlShutdown() { return SUCCESS; }

Status nvmlSystemGetDriverVersion(char* text, unsigned length) {
  snprintf(text, length, "999.0");
  return SUCCESS;
}

Status nvmlSystemGetCudaDriverVersion(int* version) {
  *version = CUDART_VERSION;
  return SUCCESS;
}

Status nvmlDeviceGetCount_v2(unsigned* devices) {
  *devices = devices_of_host();
  return SUCCESS;
}

Status nvmlDeviceGetHandleByIndex_v2(unsigned index, Handle* handle) {
  *handle = index + 1;
  return index < unsigned(devices_of_host()) ? SUCCESS : INVALID_ARGUMENT;
}

Status nvmlDeviceGetHandleByPciBusId_v2(const char* address, Handle* handle) {
  unsigned bus = 0;
  sscanf(address, "%*x:%x", &bus);
  return nvmlDeviceGetHandleByIndex_v2(bus - 1, handle);
}

Status nvmlDeviceGetName(Handle, char* text, unsigned length) {
  snprintf(text, length, "%s", DEVICE_NAME);
  return SUCCESS;
}

Status nvmlDeviceGetMemoryInfo(Handle, Memory* memory) {
  *memory = {bytes_of_device(), bytes_of_device(), 0};
  return SUCCESS;
}

// Torch asks this for its message about a lack of memory.
Status nvmlDeviceGetComputeRunningProcesses(Handle, unsigned* processes, void*) {
  *processes = 0;
  return SUCCESS;
}

// Torch insists that these exist.
Status nvmlDeviceGetNvLinkRemoteDeviceType(...) { return NOT_SUPPORTED; }
Status nvmlDeviceGetNvLinkRemotePciInfo_v2(...) { return NOT_SUPPORTED; }
Status nvmlDeviceGetGpuFabricInfoV(...) { return NOT_SUPPORTED; }
Status nvmlSystemGetCudaDriverVersion_v2(int* version) {
  return nvmlSystemGetCudaDriverVersion(version);
}
}
