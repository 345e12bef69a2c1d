// Streams and events. A stream is a thread that runs the jobs of a queue.
#include <pthread.h>
#include <signal.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <future>
#include <mutex>
#include <thread>
#include <vector>

#include "stand_in.h"

using namespace stand_in;
using namespace std::chrono;

// The time at which a stream has reached some point of its queue.
using Arrival = std::shared_future<steady_clock::time_point>;

struct CUstream_st {
  int device = 0, priority = 0;

  void push(Job job) {
    std::unique_lock lock(mutex);
    has_room.wait(lock, [&] { return jobs.size() < MOST_JOBS; });
    jobs.push_back(std::move(job));
    if (!thread.joinable()) thread = std::thread([this] { work(); });
    has_job.notify_one();
  }

  bool is_idle() {
    std::lock_guard lock(mutex);
    return jobs.empty();
  }

  // Returns the arrival at what is now the end of the queue.
  Arrival mark() {
    std::promise<steady_clock::time_point> promise;
    Arrival arrival = promise.get_future();
    std::lock_guard lock(mutex);
    if (jobs.empty()) {
      promise.set_value(steady_clock::now());
    } else {
      jobs.back().marks.push_back(std::move(promise));
    }
    return arrival;
  }

 private:
  struct Entry {
    Entry(Job job) : job(std::move(job)) {}
    Job job;
    std::vector<std::promise<steady_clock::time_point>> marks;
  };

  // A launch on a GPU also blocks once the host is far ahead.
  static constexpr size_t MOST_JOBS = 1024;
  std::mutex mutex;
  std::condition_variable has_job, has_room;
  std::deque<Entry> jobs;  // The running job stays in it.
  std::thread thread;

  void work() {
    sigset_t all;
    sigfillset(&all);
    pthread_sigmask(SIG_BLOCK, &all, nullptr);
    std::unique_lock lock(mutex);
    while (true) {
      has_job.wait(lock, [&] { return !jobs.empty(); });
      Entry& entry = jobs.front();
      lock.unlock();
      entry.job();
      lock.lock();
      for (auto& promise : entry.marks) promise.set_value(steady_clock::now());
      jobs.pop_front();
      has_room.notify_all();
    }
  }
};

struct CUevent_st {
  unsigned flags = 0;
  bool is_shared = false;
  std::mutex mutex;
  Arrival last;  // It is invalid until the event is recorded.

  Arrival arrival() {
    std::lock_guard lock(mutex);
    return last;
  }
};

namespace {

// No stream is ever destroyed, because its thread may still run while the process exits.
auto* const default_streams = new CUstream_st[MOST_DEVICES];
auto& created_streams = *new std::vector<cudaStream_t>;
std::mutex creation;
std::atomic<long> counters[COUNTERS];
std::atomic<double> delay_ms = setting("PYTORCH_STAND_IN_DELAY_MS", 0);

CUstream_st& resolve(cudaStream_t stream) {
  bool is_default = !stream || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? default_streams[current_device()] : *stream;
}

bool is_pending(const Arrival& arrival) {
  return arrival.valid() && arrival.wait_for(0s) != std::future_status::ready;
}

void count_wait() {
  char name[16] = {};
  pthread_getname_np(pthread_self(), name, sizeof name);
  bool trains = gettid() == getpid() || std::string_view(name).starts_with("pt_autograd");
  count(trains ? WAITS : BACKGROUND_WAITS);
}

}  // namespace

void stand_in::enqueue(cudaStream_t stream, Job job) {
  resolve(stream).push([delay = duration<double, std::milli>(delay_ms), job = std::move(job)] {
    std::this_thread::sleep_for(delay);
    job();
  });
}

void stand_in::drain(cudaStream_t stream) { resolve(stream).mark().wait(); }
bool stand_in::may_run_now(cudaStream_t stream) { return delay_ms == 0 && resolve(stream).is_idle(); }
void stand_in::count(Counter counter) { counters[counter]++; }

extern "C" {

// For the Python side

long stand_in_counter(int counter) { return counters[counter]; }
double stand_in_swap_delay(double milliseconds) { return delay_ms.exchange(milliseconds); }

void stand_in_begin_kernel(cudaStream_t stream) {
  count(KERNELS);
  drain(stream);
}

// Streams

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  create_context();
  *stream = new CUstream_st;
  (*stream)->device = current_device();
  (*stream)->priority = priority;
  std::lock_guard lock(creation);
  created_streams.push_back(*stream);
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* stream) { return cudaStreamCreateWithFlags(stream, 0); }
cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = -3;
  return cudaSuccess;
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  *priority = resolve(stream).priority;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return resolve(stream).is_idle() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  count_wait();
  drain(stream);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  count_wait();
  std::vector<Arrival> ends = {resolve(nullptr).mark()};
  {
    std::lock_guard lock(creation);
    for (auto stream : created_streams) {
      if (stream->device == current_device()) ends.push_back(stream->mark());
    }
  }
  for (auto& end : ends) end.wait();
  return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  Arrival arrival = event->arrival();
  if (is_pending(arrival)) resolve(stream).push([arrival] { arrival.wait(); });
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  resolve(stream).push([=] { function(argument); });
  return cudaSuccess;
}

// There are no graphs, so no stream is ever being captured.

cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) {
  return fail(cudaErrorNotSupported);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

// Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  create_context();
  *event = new CUevent_st{.flags = flags};
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  if (event->is_shared) die("an event cannot be recorded after it was shared with another process");
  std::lock_guard lock(event->mutex);
  event->last = resolve(stream).mark();
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return cudaEventRecordWithFlags(event, stream, 0);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  return is_pending(event->arrival()) ? cudaErrorNotReady : cudaSuccess;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  count_wait();
  if (Arrival arrival = event->arrival(); arrival.valid()) arrival.wait();
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t first, cudaEvent_t second) {
  Arrival start = first->arrival(), end = second->arrival();
  if (!start.valid() || !end.valid() || (first->flags | second->flags) & cudaEventDisableTiming) {
    return fail(cudaErrorInvalidResourceHandle);
  }
  if (is_pending(start) || is_pending(end)) return cudaErrorNotReady;
  *milliseconds = duration<float, std::milli>(end.get() - start.get()).count();
  return cudaSuccess;
}

// Torch records an event once before it shares a tensor. We wait for that here, so the other
// process needs only an event that is already complete.
cudaError_t cudaIpcGetEventHandle(cudaIpcEventHandle_t* handle, cudaEvent_t event) {
  if (Arrival arrival = event->arrival(); arrival.valid()) arrival.wait();
  event->is_shared = true;
  *handle = {};
  return cudaSuccess;
}

cudaError_t cudaIpcOpenEventHandle(cudaEvent_t* event, cudaIpcEventHandle_t) {
  *event = new CUevent_st{.flags = cudaEventDisableTiming, .is_shared = true};
  return cudaSuccess;
}
}
