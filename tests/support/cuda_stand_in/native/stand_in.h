// What the parts of the stand-in share. ../__init__.py describes the whole.
#pragma once

#include <cuda_runtime_api.h>

#include <cstdio>
#include <cstdlib>
#include <functional>
#include <string>

namespace stand_in {

constexpr int MOST_DEVICES = 16;
constexpr const char* DEVICE_NAME = "Stand-in for a GPU";

inline double setting(const char* variable, double otherwise) {
  const char* text = getenv(variable);
  return text && *text ? atof(text) : otherwise;
}

inline int devices_of_host() { return setting("PYTORCH_STAND_IN_GPUS", 0); }
inline size_t bytes_of_device() { return setting("PYTORCH_STAND_IN_MEMORY_MIB", 8192) * (1 << 20); }

// Ends the process, so that no handler in the program under test can hide the problem.
[[noreturn]] inline void die(const std::string& problem) {
  fprintf(stderr, "stand-in for CUDA: %s\n", problem.c_str());
  abort();
}

// devices.cpp
int current_device();
void create_context();
cudaError_t fail(cudaError_t error);  // Keeps the error for cudaGetLastError, and returns it.

// memory.cpp
constexpr int PINNED = -1, PAGEABLE = -2;
int place_of(const void* address);  // The index of a device, PINNED or PAGEABLE.

// streams.cpp
using Job = std::function<void()>;
void enqueue(cudaStream_t stream, Job job);  // The stream's thread runs it after the delay.
void drain(cudaStream_t stream);             // This wait is our own, so it does not count.
bool may_run_now(cudaStream_t stream);       // The stream is idle, and there is no delay.

// The order is that of the fields of `Counts` in ../__init__.py.
enum Counter { KERNELS, COPIES, COLLECTIVES, WAITS, BACKGROUND_WAITS, COUNTERS };
void count(Counter counter);

}  // namespace stand_in
