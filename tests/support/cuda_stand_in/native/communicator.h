// A communicator of NCCL: one TCP connection between each two ranks.
#pragma once

#include <nccl.h>

#include <atomic>
#include <future>
#include <vector>

#include "stand_in.h"

namespace stand_in {

enum Direction { SEND, RECEIVE };

struct Transfer {
  Direction direction;
  int peer;
  const void* data;
  size_t bytes;
};

ncclResult_t refuse(ncclResult_t error, const std::string& reason);  // For ncclGetLastError.

}  // namespace stand_in

struct ncclComm {
  int rank, size, device;
  std::vector<int> sockets;
  std::atomic<ncclResult_t> error = ncclSuccess;
  std::atomic<bool> is_aborted = false;
  std::shared_future<void> last_job;

  int neighbor(int distance) const { return ((rank + distance) % size + size) % size; }

  // Runs the transfers at once, but those with one peer and direction in their order.
  void transfer(const std::vector<stand_in::Transfer>& transfers);
  // Fills the other ranks' rows, each of which has `bytes` bytes.
  void gather_rows(void* rows, size_t bytes);
  // Queues a job that also follows this communicator's jobs on other streams.
  void launch(cudaStream_t stream, stand_in::Job job);
};
