// How NCCL's communicators connect, move bytes and end.
#include "communicator.h"

#include <ifaddrs.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <deque>
#include <map>
#include <stdexcept>
#include <utility>

using namespace stand_in;

namespace {

std::atomic<const char*> last_reason = "";

// This is also the content of a unique id, which rank 0 must have made.
struct Listener {
  sockaddr_in address;
  int socket;
};

struct Member {
  int rank;
  Listener listener;
  cudaUUID_t device;
};

void require(bool has_worked, const std::string& action) {
  if (!has_worked) throw std::runtime_error("cannot " + action + ": " + strerror(errno));
}

template <class Action>
ncclResult_t reporting_errors(Action action) {
  try {
    return action();
  } catch (const std::runtime_error& error) {
    return refuse(ncclSystemError, error.what());
  }
}

// We stay on loopback unless a test names the interface of its emulated host.
sockaddr_in own_address() {
  const char* allowed = getenv("PYTORCH_STAND_IN_INTERFACE");
  std::string wanted = getenv("NCCL_SOCKET_IFNAME") ?: "";
  std::string name = !allowed || wanted == "lo" || wanted == "=lo" ? "lo" : allowed;
  ifaddrs* first;
  require(getifaddrs(&first) == 0, "list the interfaces");
  std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(first, freeifaddrs);
  for (ifaddrs* entry = first; entry; entry = entry->ifa_next) {
    if (entry->ifa_name == name && entry->ifa_addr && entry->ifa_addr->sa_family == AF_INET) {
      return *reinterpret_cast<sockaddr_in*>(entry->ifa_addr);
    }
  }
  throw std::runtime_error("no socket interface found with the name " + name);
}

Listener start_listening() {
  Listener listener = {own_address(), socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)};
  auto* address = reinterpret_cast<sockaddr*>(&listener.address);
  socklen_t length = sizeof listener.address;
  require(bind(listener.socket, address, length) == 0, "bind");
  require(listen(listener.socket, SOMAXCONN) == 0, "listen");
  getsockname(listener.socket, address, &length);
  return listener;
}

void write_all(int socket, const void* data, ssize_t bytes) {
  require(TEMP_FAILURE_RETRY(send(socket, data, bytes, MSG_NOSIGNAL)) == bytes, "greet a rank");
}

void read_all(int socket, void* data, ssize_t bytes) {
  require(TEMP_FAILURE_RETRY(recv(socket, data, bytes, MSG_WAITALL)) == bytes, "hear a rank");
}

int call(const Listener& listener, const Member& caller) {
  int line = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  auto* address = reinterpret_cast<const sockaddr*>(&listener.address);
  require(TEMP_FAILURE_RETRY(connect(line, address, sizeof listener.address)) == 0, "connect");
  write_all(line, &caller, sizeof caller);
  return line;
}

// Each rank calls the lower ones. Rank 0 tells all where the others listen.
ncclResult_t create(ncclComm_t* result, int rank, int size, Listener root) {
  std::unique_ptr<ncclComm> comm(new ncclComm{rank, size, current_device(), std::vector(size, -1)});
  cudaDeviceProp properties;
  cudaGetDeviceProperties(&properties, comm->device);
  std::vector<Member> members(size);
  Member own = members[rank] = {rank, rank == 0 ? root : start_listening(), properties.uuid};
  if (rank > 0) {
    comm->sockets[0] = call(root, own);
    read_all(comm->sockets[0], members.data(), size * sizeof(Member));
  }
  for (int peer = 1; peer < rank; peer++) comm->sockets[peer] = call(members[peer].listener, own);
  for (int callers = size - rank - 1; callers > 0; callers--) {
    int line = TEMP_FAILURE_RETRY(accept4(own.listener.socket, nullptr, nullptr, SOCK_CLOEXEC));
    Member caller;
    read_all(line, &caller, sizeof caller);
    members[caller.rank] = caller;
    comm->sockets[caller.rank] = line;
  }
  close(own.listener.socket);
  for (int distance = 1, yes = 1; distance < size; distance++) {
    int line = comm->sockets[comm->neighbor(distance)];
    setsockopt(line, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    if (rank == 0) write_all(line, members.data(), size * sizeof(Member));
  }
  for (auto& other : members) {
    if (other.rank != rank && memcmp(&other.device, &own.device, sizeof own.device) == 0) {
      return refuse(ncclInvalidUsage, "Duplicate GPU detected");
    }
  }
  *result = comm.release();
  return ncclSuccess;
}

// Moves as much as the socket takes without a wait. Returns false if the peer is gone.
bool advance(int socket, std::deque<Transfer>& queue) {
  while (!queue.empty()) {
    auto& [direction, peer, data, bytes] = queue.front();
    ssize_t moved = direction == SEND ? send(socket, data, bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
                                      : recv(socket, const_cast<void*>(data), bytes, MSG_DONTWAIT);
    if (moved <= 0) return moved < 0 && errno == EAGAIN;
    data = static_cast<const char*>(data) + moved;
    bytes -= moved;
    if (bytes == 0) queue.pop_front();
  }
  return true;
}

}  // namespace

ncclResult_t stand_in::refuse(ncclResult_t error, const std::string& reason) {
  last_reason = strdup(("stand-in for NCCL: " + reason).c_str());
  return error;
}

void ncclComm::transfer(const std::vector<Transfer>& transfers) {
  std::map<std::pair<int, Direction>, std::deque<Transfer>> queues;
  for (auto& part : transfers) {
    if (part.bytes) queues[{part.peer, part.direction}].push_back(part);
  }
  auto sources = std::exchange(queues[{rank, SEND}], {});
  auto targets = std::exchange(queues[{rank, RECEIVE}], {});
  if (!std::ranges::equal(sources, targets, {}, &Transfer::bytes, &Transfer::bytes)) {
    die("a rank does not receive what it sends to itself");
  }
  for (size_t index = 0; index < sources.size(); index++) {
    memmove(const_cast<void*>(targets[index].data), sources[index].data, sources[index].bytes);
  }
  while (!is_aborted) {
    std::vector<pollfd> awaited;
    for (auto& [key, queue] : queues) {
      auto [peer, direction] = key;
      if (!advance(sockets[peer], queue)) {
        // NCCL's kernel also goes on waiting, until somebody sees the error and aborts it.
        error = refuse(ncclRemoteError, "connection closed by rank " + std::to_string(peer));
        is_aborted.wait(false);
      }
      short event = direction == SEND ? POLLOUT : POLLIN;
      if (!queue.empty()) awaited.push_back({sockets[peer], event, 0});
    }
    if (awaited.empty()) return;
    poll(awaited.data(), awaited.size(), 100);
  }
}

void ncclComm::gather_rows(void* rows, size_t bytes) {
  auto row = [&](int distance) { return static_cast<char*>(rows) + neighbor(distance) * bytes; };
  for (int step = 0; step < size - 1; step++) {
    transfer({{SEND, neighbor(1), row(-step), bytes}, {RECEIVE, neighbor(-1), row(-step - 1), bytes}});
  }
}

void ncclComm::launch(cudaStream_t stream, Job job) {
  count(COLLECTIVES);
  auto end = std::make_shared<std::promise<void>>();
  auto previous = std::exchange(last_job, end->get_future());
  enqueue(stream, [=, this] {
    if (previous.valid()) previous.wait();
    if (!is_aborted) job();
    end->set_value();
  });
}

extern "C" {

const char* ncclGetLastError(ncclComm_t) { return last_reason; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  return reporting_errors([&] {
    Listener root = start_listening();
    *id = {};
    memcpy(id, &root, sizeof root);
    return ncclSuccess;
  });
}

ncclResult_t ncclCommInitRank(ncclComm_t* result, int size, ncclUniqueId id, int rank) {
  Listener root;
  memcpy(&root, &id, sizeof root);
  return reporting_errors([&] { return create(result, rank, size, root); });
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* result, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t*) {
  return ncclCommInitRank(result, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* result, ncclConfig_t*) {
  struct Wish {
    int color, key, old_rank;
    Listener listener;
  };
  *result = nullptr;
  ncclCommFinalize(parent);
  return reporting_errors([&] {
    std::vector<Wish> wishes(parent->size);
    Wish own = wishes[parent->rank] = {color, key, parent->rank, start_listening()};
    parent->gather_rows(wishes.data(), sizeof(Wish));
    std::erase_if(wishes, [&](const Wish& wish) { return wish.color != color; });
    std::ranges::stable_sort(wishes, {}, &Wish::key);
    int rank = std::ranges::find(wishes, own.old_rank, &Wish::old_rank) - wishes.begin();
    bool takes_part = color != NCCL_SPLIT_NOCOLOR;
    if (rank > 0 || !takes_part) close(own.listener.socket);
    return takes_part ? create(result, rank, wishes.size(), wishes[0].listener) : ncclSuccess;
  });
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (comm->last_job.valid()) comm->last_job.wait();
  return ncclSuccess;
}

// The object stays, because torch's watchdog may still ask for its error.
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  ncclCommFinalize(comm);
  for (int& socket : comm->sockets) close(std::exchange(socket, -1));
  return ncclSuccess;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->is_aborted = true;
  comm->is_aborted.notify_all();
  for (int socket : comm->sockets) shutdown(socket, SHUT_RDWR);
  return ncclSuccess;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int) { return ncclCommAbort(comm); }

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  *error = comm->error;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommRegister(ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(ncclComm_t, void*) { return ncclSuccess; }
}
