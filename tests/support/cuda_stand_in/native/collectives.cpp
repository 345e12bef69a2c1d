// NCCL's collectives. Sums go around a ring, so an emulated link carries a ring's bytes.
//
// NCCL matches calls only by their order, and hangs or returns garbage if the ranks disagree. Here
// the ranks compare a label of each call, and the process ends with a message.
#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>

#include <cstring>
#include <map>
#include <utility>

#include "communicator.h"

using namespace stand_in;

namespace {

using Bytes = std::vector<char>;

// Calls `action` with a value of the C++ type that belongs to `type`.
template <class Action>
auto with_type(ncclDataType_t type, Action action) {
  switch (type) {
    case ncclInt8: return action(int8_t());
    case ncclUint8: return action(uint8_t());
    case ncclInt32: return action(int32_t());
    case ncclUint32: return action(uint32_t());
    case ncclInt64: return action(int64_t());
    case ncclUint64: return action(uint64_t());
    case ncclFloat16: return action(c10::Half());
    case ncclBfloat16: return action(c10::BFloat16());
    case ncclFloat32: return action(float());
    case ncclFloat64: return action(double());
    default: die("NCCL's data type " + std::to_string(type) + " is not supported");
  }
}

size_t bytes_of(size_t elements, ncclDataType_t type) {
  return elements * with_type(type, [](auto value) { return sizeof value; });
}

const char* shifted(const void* start, size_t offset) { return static_cast<const char*>(start) + offset; }

// Reductions

// The factors of the sums that ncclRedOpCreatePreMulSum has made. One in device memory is read late.
thread_local std::vector<std::function<double()>> factors;

struct Reduction {
  ncclRedOp_t op;
  std::function<double()> factor;

  Reduction(ncclRedOp_t given) : op(given < ncclNumOps ? given : ncclSum) {
    if (given >= ncclNumOps) factor = factors.at(given - ncclNumOps);
  }

  template <class T>
  T combine(T first, T second) const {
    if (op == ncclMax) return first < second ? second : first;
    if (op == ncclMin) return second < first ? second : first;
    return op == ncclProd ? first * second : first + second;
  }

  // Afterward, each rank has the result in the row of its own number. As in NCCL, each addition is
  // rounded to T, and an average of floats is scaled before the sum.
  template <class T>
  void scatter(ncclComm_t comm, T* rows, size_t length) const {
    if (factor || (op == ncclAvg && !std::is_integral_v<T>)) {
      T scale = factor ? factor() : 1.0 / comm->size;
      for (size_t i = 0; i < length * comm->size; i++) rows[i] *= scale;
    }
    auto row = [&](int distance) { return rows + comm->neighbor(distance) * length; };
    std::vector<T> received(length);
    for (int step = 1; step < comm->size; step++) {
      comm->transfer({{SEND, comm->neighbor(1), row(-step), length * sizeof(T)},
                      {RECEIVE, comm->neighbor(-1), received.data(), length * sizeof(T)}});
      T* partial = row(-step - 1);
      for (size_t i = 0; i < length; i++) partial[i] = combine(partial[i], received[i]);
    }
    if (op == ncclAvg && std::is_integral_v<T>) {
      for (size_t i = 0; i < length; i++) row(0)[i] /= T(comm->size);
    }
  }

  // Returns a padded copy of the input, in which this rank's row is reduced.
  Bytes scattered(ncclComm_t comm, const void* input, size_t elements, ncclDataType_t type) const {
    size_t length = (elements + comm->size - 1) / comm->size;
    Bytes rows(shifted(input, 0), shifted(input, bytes_of(elements, type)));
    rows.resize(bytes_of(length * comm->size, type));
    with_type(type, [&]<class T>(T) { scatter(comm, reinterpret_cast<T*>(rows.data()), length); });
    return rows;
  }

  Bytes whole(ncclComm_t comm, const void* input, size_t elements, ncclDataType_t type) const {
    Bytes rows = scattered(comm, input, elements, type);
    comm->gather_rows(rows.data(), rows.size() / comm->size);
    return rows;
  }
};

// Labels

struct Label {
  char name[16];
  size_t bytes;
  int type = 0, op = 0, root = 0;

  bool operator==(const Label&) const = default;

  std::string text() const {
    char line[128];
    snprintf(line, sizeof line, "%.16s of %zu bytes (type %d, operation %d, root %d)", name, bytes,
             type, op, root);
    return line;
  }
};

void compare(ncclComm_t comm, const Label& own, int peer, const Label& theirs) {
  if (own == theirs || comm->is_aborted) return;
  die("the collectives do not match: rank " + std::to_string(comm->rank) + " calls " + own.text() +
      ", but rank " + std::to_string(peer) + " calls " + theirs.text());
}

ncclResult_t check_buffer(ncclComm_t comm, const void* buffer, size_t bytes) {
  if (bytes == 0 || place_of(buffer) == comm->device) return ncclSuccess;
  return refuse(ncclInvalidArgument, "a buffer is not on the communicator's device");
}

ncclResult_t collective(Label label, const void* buffer, ncclComm_t comm, cudaStream_t stream, Job job) {
  if (auto error = check_buffer(comm, buffer, label.bytes)) return error;
  if (label.bytes == 0) return ncclSuccess;
  comm->launch(stream, [=] {
    Label theirs;
    comm->transfer({{SEND, comm->neighbor(1), &label, sizeof label},
                    {RECEIVE, comm->neighbor(-1), &theirs, sizeof theirs}});
    compare(comm, label, comm->neighbor(-1), theirs);
    job();
  });
  return ncclSuccess;
}

// Messages between two ranks. Those of a group start together at its end.

thread_local int open_groups = 0;
thread_local std::map<std::pair<ncclComm_t, cudaStream_t>, std::vector<Transfer>> held_messages;

ncclResult_t message(Transfer transfer, ncclComm_t comm, cudaStream_t stream) {
  if (auto error = check_buffer(comm, transfer.data, transfer.bytes)) return error;
  ncclGroupStart();
  if (transfer.bytes) held_messages[{comm, stream}].push_back(transfer);
  return ncclGroupEnd();
}

void deliver(ncclComm_t comm, const std::vector<Transfer>& messages) {
  std::vector<Label> labels(messages.size());
  std::vector<Transfer> transfers;
  for (size_t i = 0; i < messages.size(); i++) {
    labels[i] = {"a message", messages[i].bytes};
    transfers.push_back({messages[i].direction, messages[i].peer, &labels[i], sizeof(Label)});
    transfers.push_back(messages[i]);
  }
  comm->transfer(transfers);
  for (size_t i = 0; i < messages.size(); i++) {
    compare(comm, {"a message", messages[i].bytes}, messages[i].peer, labels[i]);
  }
}

}  // namespace

extern "C" {

ncclResult_t ncclGroupStart() {
  open_groups++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (--open_groups > 0) return ncclSuccess;
  for (auto& [where, messages] : std::exchange(held_messages, {})) {
    where.first->launch(where.second, std::bind(deliver, where.first, messages));
  }
  return ncclSuccess;
}

ncclResult_t ncclSend(const void* input, size_t elements, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return message({SEND, peer, input, bytes_of(elements, type)}, comm, stream);
}

ncclResult_t ncclRecv(void* output, size_t elements, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return message({RECEIVE, peer, output, bytes_of(elements, type)}, comm, stream);
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  auto read = [=] { return with_type(type, [&]<class T>(T) { return double(*static_cast<T*>(scalar)); }); };
  *op = ncclRedOp_t(ncclNumOps + factors.size());
  factors.push_back(read);
  if (residence == ncclScalarHostImmediate) factors.back() = [value = read()] { return value; };
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclAllReduce(const void* input, void* output, size_t elements, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  Reduction reduction(op);
  return collective({"all-reduce", bytes, type, reduction.op}, input, comm, stream, [=] {
    memcpy(output, reduction.whole(comm, input, elements, type).data(), bytes);
  });
}

ncclResult_t ncclReduce(const void* input, void* output, size_t elements, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  Reduction reduction(op);
  return collective({"reduce", bytes, type, reduction.op, root}, input, comm, stream, [=] {
    Bytes result = reduction.whole(comm, input, elements, type);
    if (comm->rank == root) memcpy(output, result.data(), bytes);
  });
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t elements, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  Reduction reduction(op);
  return collective({"reduce-scatter", bytes, type, reduction.op}, input, comm, stream, [=] {
    Bytes rows = reduction.scattered(comm, input, elements * comm->size, type);
    memcpy(output, &rows[comm->rank * bytes], bytes);
  });
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t elements, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  return collective({"all-gather", bytes}, input, comm, stream, [=] {
    memmove(static_cast<char*>(output) + comm->rank * bytes, input, bytes);
    comm->gather_rows(output, bytes);
  });
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t elements, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  return collective({"broadcast", bytes, 0, 0, root}, output, comm, stream, [=] {
    if (comm->rank == root) {
      memmove(output, input, bytes);
    } else {
      comm->transfer({{RECEIVE, comm->neighbor(-1), output, bytes}});
    }
    if (comm->neighbor(1) != root) comm->transfer({{SEND, comm->neighbor(1), output, bytes}});
  });
}

ncclResult_t ncclBcast(void* buffer, size_t elements, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, elements, type, root, comm, stream);
}

ncclResult_t ncclGather(const void* input, void* output, size_t elements, ncclDataType_t type,
                        int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  std::vector<Transfer> transfers = {{SEND, root, input, bytes}};
  for (int peer = 0; peer < comm->size && comm->rank == root; peer++) {
    transfers.push_back({RECEIVE, peer, shifted(output, peer * bytes), bytes});
  }
  return collective({"gather", bytes, 0, 0, root}, input, comm, stream,
                    [=] { comm->transfer(transfers); });
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t elements, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = bytes_of(elements, type);
  std::vector<Transfer> transfers;
  for (int peer = 0; peer < comm->size; peer++) {
    transfers.push_back({SEND, peer, shifted(input, peer * bytes), bytes});
    transfers.push_back({RECEIVE, peer, shifted(output, peer * bytes), bytes});
  }
  return collective({"all-to-all", bytes}, input, comm, stream, [=] { comm->transfer(transfers); });
}
}

// Each of these has a twin with one more argument at its end, for tuning, which we can ignore.
#define TWIN(name) asm(".globl " #name "Config\n.set " #name "Config, " #name)
TWIN(ncclAllReduce);
TWIN(ncclReduce);
TWIN(ncclReduceScatter);
TWIN(ncclAllGather);
TWIN(ncclBroadcast);
TWIN(ncclGather);
TWIN(ncclAlltoAll);
